//! Owns an engine in a pod of Kubernetes: the settings in its address, its manifest, and its life, all by kubectl.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use fleetbox_value as value;
use serde_json::{Value, json};
use tokio::process::Command;

use super::transport;
use crate::base::backoff::Backoff;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::base::untrusted::console::harmless;

const SETTINGS: [&str; 11] = [
    "image", "kvm", "pods", "tests", "memory", "volume", "template", "run", "idle", "deadline",
    "pending",
];
const USER_LABEL: &str = "fleetbox/user";
/// The memory of a monitor beside its guest's, and that of the engine and the holders.
pub(super) const MONITOR_MIB: u64 = 512;
const ENGINE_MIB: u64 = 512;

#[derive(Clone)]
pub(super) struct PodRoute {
    pub name: String,
    slot: u64,
    /// The options of kubectl for the context and the namespace.
    place: Vec<String>,
    settings: BTreeMap<String, String>,
    /// The settings that are numbers, MiB or seconds.
    numbers: BTreeMap<&'static str, u64>,
    /// The vCPUs and the MiB of the machines that the pod is made for.
    pub wanted: Arc<Mutex<(u64, u64)>>,
}

impl PodRoute {
    /// One route for each pod that the address allows. The error is a hint.
    pub(super) fn parse(text: &str) -> Result<Vec<Self>, String> {
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        let (context, namespace) = path.rsplit_once('/').unwrap_or(("", path));
        if namespace.is_empty() || label(namespace, 63) != namespace {
            return Err("write k8s://[context/]namespace".to_owned());
        }
        let place = vec![format!("--context={context}"), format!("--namespace={namespace}")];
        let mut settings = BTreeMap::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let known = pair
                .split_once('=')
                .filter(|(key, value)| SETTINGS.contains(key) && !value.is_empty());
            let (key, value) = known.ok_or_else(|| {
                format!("write each setting as KEY=VALUE; the keys are {}", SETTINGS.join(", "))
            })?;
            settings.insert(key.to_owned(), value.to_owned());
        }
        let mut numbers = BTreeMap::new();
        for (key, default) in [
            ("pods", "1"),
            ("tests", "2"),
            ("memory", "5G"),
            ("idle", "5m"),
            ("deadline", "12h"),
            ("pending", "5m"),
        ] {
            let text = settings.get(key).map_or(default, String::as_str);
            let number = match key {
                "pods" | "tests" => text.parse::<u8>().ok().map(u64::from),
                "memory" => value::whole(text, value::MIB, 1, u32::MAX).ok().map(u64::from),
                _ => value::time(text).ok().map(|time| time.as_secs()),
            };
            numbers.insert(
                key,
                number
                    .filter(|number| *number > 0)
                    .ok_or_else(|| format!("write {key} like {key}={default}"))?,
            );
        }
        // Callers of one user on one computer share their pods.
        let owner = format!("{} {} {settings:?}", env!("CARGO_PKG_VERSION"), env::host_name());
        let stem = format!("fleetbox-{}-{}", user(), hex(&Sha256::digest(owner)[..4]));
        let route = |slot| Self {
            name: format!("{stem}-{slot}"),
            slot,
            place: place.clone(),
            settings: settings.clone(),
            numbers: numbers.clone(),
            wanted: Arc::default(),
        };
        Ok((0..numbers["pods"]).map(route).collect())
    }

    fn kubectl(&self, words: &str) -> Command {
        let mut kubectl = Command::new("kubectl");
        kubectl.args(&self.place).args(words.split(' ')).process_group(0);
        kubectl
    }

    async fn ask(&self, words: &str, input: &str) -> Result<Vec<u8>> {
        let (kubectl, input) = (self.kubectl(words), input.to_owned());
        transport::on_link(async move {
            transport::run(kubectl, input.as_bytes(), Duration::from_mins(1)).await
        })
        .await
    }

    pub(super) fn command(&self) -> Command {
        let mut kubectl = self.kubectl(&format!("exec -i {} -c fleetbox --", self.name));
        kubectl.args(env::for_engine()).args(["fleetbox", "serve", "--stdio"]);
        kubectl
    }

    /// Null if there is no such pod.
    async fn get(&self) -> Result<Value> {
        let said =
            self.ask(&format!("get pod {} --ignore-not-found -o json", self.name), "").await?;
        Ok(serde_json::from_slice(&said).unwrap_or_default())
    }

    /// Why the pod is gone, in the words of Kubernetes; `None` if it is not, or nobody tells.
    pub(super) async fn fate(&self) -> Option<String> {
        fate(&self.get().await.ok()?)
    }

    /// Makes the pod unless another caller has, and waits until it runs.
    pub(super) async fn start(&self, progress: &ProgressSink) -> Result<()> {
        let (began, mut backoff, mut told, mut has_made) =
            (Instant::now(), Backoff::from_millis(200, 2000), String::new(), false);
        let failed = |message: String| {
            Error::new(ErrorKind::HostUnreachable, message)
                .hint(format!("`kubectl {} events` may tell more", self.place[1]))
        };
        loop {
            let pod = self.get().await?;
            let why = reasons(&pod["status"]);
            match fate(&pod) {
                None if pod["status"]["phase"] == "Running" => return Ok(()),
                None if why != told && !why.is_empty() => {
                    progress.note(format!("the pod {} waits: {why}", self.name));
                    told = why;
                }
                Some(fate) if has_made => return Err(failed(fate)),
                Some(_) if pod["metadata"]["deletionTimestamp"].is_null() => {
                    has_made = self.create(progress).await?;
                }
                _ => {}
            }
            let is_hopeless =
                ["ErrImageNeverPull", "InvalidImageName", "ImagePullBackOff", "ConfigError"]
                    .iter()
                    .any(|word| told.contains(word));
            if is_hopeless || began.elapsed().as_secs() >= self.numbers["pending"] {
                self.ask(&format!("delete pod {} --ignore-not-found --wait=false", self.name), "")
                    .await?;
                return Err(failed(format!("the pod does not start: {told}")));
            }
            backoff.pause().await;
        }
    }

    /// Deletes the user's pods that have ended, first. Returns false if the name is taken.
    async fn create(&self, progress: &ProgressSink) -> Result<bool> {
        let mut manifest = self.manifest().to_string();
        if let Some(template) = self.settings.get("template") {
            let mut merge = self.kubectl("patch --local -f - -o json --patch-file");
            merge.arg(template);
            let merged = transport::run(merge, manifest.as_bytes(), Duration::from_mins(1)).await;
            manifest = String::from_utf8_lossy(
                &merged.map_err(|e| e.within(format!("cannot use the template {template}")))?,
            )
            .into_owned();
        }
        let ended = "status.phase!=Running,status.phase!=Pending,status.phase!=Unknown";
        self.ask(&format!("delete pods --ignore-not-found --wait=false -l {USER_LABEL}={} --field-selector {ended}", user()), "").await?;
        match self.ask("create --validate=false -f -", &manifest).await {
            Err(e) if e.message().contains("already exists") => return Ok(false),
            made => made
                .map_err(|e| e.hint("check the namespace's quota, its policies, and your Role"))?,
        };
        let how = if self.settings.contains_key("kvm") {
            ""
        } else {
            "; its guests are emulated, since no device plugin is named with ?kvm=RESOURCE"
        };
        progress.note(format!("starts the pod {}{how}", self.name));
        Ok(true)
    }

    fn manifest(&self) -> Value {
        let ((cpus, mib), tests) = (*unpoisoned(&self.wanted), self.numbers["tests"]);
        let (cpus, mib) = (cpus.max(1), (mib * tests + ENGINE_MIB).max(self.numbers["memory"]));
        // Guests often wait, so a pod asks for a part of the CPUs that it may use.
        let mut resources = json!({
            "requests": { "cpu": format!("{}m", cpus * tests * 125), "memory": format!("{mib}Mi") },
            "limits": { "cpu": (cpus * tests).max(2), "memory": format!("{mib}Mi") },
        });
        if let Some(kvm) = self.settings.get("kvm") {
            resources["limits"][kvm] = json!(1);
        }
        let state = match self.settings.get("volume") {
            Some(claim) => {
                json!({ "name": "state", "persistentVolumeClaim": { "claimName": claim } })
            }
            None => json!({ "name": "state", "emptyDir": {} }),
        };
        let run = self.settings.get("run").cloned().unwrap_or_else(env::run_id);
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": self.name,
                "labels": { "app.kubernetes.io/name": "fleetbox", USER_LABEL: user(), "fleetbox/run": label(&run, 63) },
            },
            "spec": {
                "restartPolicy": "Never",
                "activeDeadlineSeconds": self.numbers["deadline"],
                "terminationGracePeriodSeconds": 1,
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "securityContext": {
                    "runAsNonRoot": true, "runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 1000,
                    "fsGroupChangePolicy": "OnRootMismatch", "seccompProfile": { "type": "RuntimeDefault" },
                },
                "volumes": [state],
                "containers": [{
                    "name": "fleetbox",
                    // The default names no registry in which a stranger could publish it.
                    "image": self.settings.get("image").map_or(concat!("localhost/fleetbox:", env!("CARGO_PKG_VERSION")), String::as_str),
                    // The shell reaps orphans.
                    "command": ["sh", "-c", format!("fleetbox serve --until-idle {}; exit", self.numbers["idle"])],
                    "env": [{ "name": env::HOME, "value": format!("/state/{}", self.slot) }],
                    "resources": resources,
                    "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "volumeMounts": [{ "name": "state", "mountPath": "/state" }],
                }],
            },
        })
    }

    /// The pod's limit of memory, if it has one in a binary unit.
    pub(super) async fn memory_mib(&self) -> Option<u64> {
        let pod = self.get().await.ok().filter(|pod| fate(pod).is_none())?;
        let limit = pod["spec"]["containers"][0]["resources"]["limits"]["memory"].as_str()?;
        [("Mi", 1), ("Gi", 1024)].iter().find_map(|(unit, mib)| {
            limit.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(*mib)
        })
    }

    /// Whether what the pod stores outlasts it.
    pub(super) fn has_volume(&self) -> bool {
        self.settings.contains_key("volume")
    }

    /// Every pod of this address has so much.
    pub(super) fn least_mib(&self) -> u64 {
        self.numbers["memory"]
    }
}

fn fate(pod: &Value) -> Option<String> {
    let (status, is_deleted) =
        (&pod["status"], pod.is_null() || !pod["metadata"]["deletionTimestamp"].is_null());
    let has_ended = status["phase"] == "Failed"
        || status["phase"] == "Succeeded"
        || status["containerStatuses"][0]["state"]["terminated"].is_object();
    let what = if is_deleted { "the pod was deleted" } else { "the pod has ended" };
    (is_deleted || has_ended)
        .then(|| format!("{what}: {}", reasons(status)).trim_end_matches([':', ' ']).to_owned())
}

fn reasons(status: &Value) -> String {
    let state = &status["containerStatuses"][0]["state"];
    let conditions = status["conditions"].as_array().into_iter().flatten();
    let telling =
        conditions.filter(|it| it["type"] == "PodScheduled" || it["type"] == "DisruptionTarget");
    let places = [status, &state["waiting"], &state["terminated"]].into_iter().chain(telling);
    let words: Vec<_> = places
        .flat_map(|place| [&place["reason"], &place["message"]])
        .filter_map(Value::as_str)
        .collect();
    harmless(words.join(": ").as_bytes())
}

fn user() -> String {
    label(&env::user_name(), 30)
}

/// The text as a label of DNS.
fn label(text: &str, length_max: usize) -> String {
    let plain: String = text
        .chars()
        .take(length_max)
        .map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' })
        .collect();
    plain.trim_matches('-').to_owned()
}
