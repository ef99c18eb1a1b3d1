//! Parses `k8s://[context/]namespace?key=value&…`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::base::error::Result;
use crate::base::value;
use crate::engine::remote::greeting;
use crate::model::spec::Arch;

const SYNTAX: &str = "write each setting as KEY=VALUE; the keys are image, arch, kvm, pods, tests, memory, storage, volume, template, run, idle, deadline, pending";

/// `docs/src/hosts.md` explains the settings.
#[derive(Default)]
pub(in crate::engine) struct PodAddress {
    pub text: String,
    /// Empty for kubectl's current context.
    pub context: String,
    pub namespace: String,
    pub image: String,
    pub arch: Option<Arch>,
    /// The device plugin resource that provides `/dev/kvm`.
    pub kvm: Option<String>,
    /// The maximum number of pods.
    pub pods: u8,
    /// How many tests should fit in a pod at once.
    pub tests: u8,
    pub memory_mib: u64,
    pub storage_mib: Option<u64>,
    /// The name of a persistent volume claim for the state directories.
    pub volume: Option<String>,
    /// A file with a patch for the pod's manifest.
    pub template: Option<String>,
    /// Callers with the same value share their pods.
    pub run: Option<String>,
    /// How long a pod keeps running without callers or VMs.
    pub idle: Duration,
    /// A pod's maximum lifetime.
    pub deadline: Duration,
    /// How long to wait for quota, and then for the pod to start.
    pub pending: Duration,
}

impl PodAddress {
    /// Parses an address and fills in the defaults. The error is a hint that tells the user the correct syntax.
    pub(in crate::engine) fn parse(text: &str) -> Result<Self, String> {
        let path = without_settings(text).trim_start_matches("k8s://");
        // A context's name may contain slashes, but a namespace is a DNS label, so split at the last one.
        let (context, namespace) = path.rsplit_once('/').unwrap_or(("", path));
        if namespace.is_empty() || dns_label(namespace, 63) != namespace {
            return Err("use k8s://[context/]namespace".to_owned());
        }
        let mut address = Self {
            text: text.to_owned(),
            context: context.to_owned(),
            namespace: namespace.to_owned(),
            // The default names no registry in which a stranger could publish it.
            image: format!("localhost/fleetbox:{}", greeting::IMAGE_TAG),
            pods: 1,
            tests: 2,
            memory_mib: 5 << 10,
            idle: Duration::from_mins(5),
            deadline: Duration::from_hours(12),
            pending: Duration::from_mins(5),
            ..Self::default()
        };
        for (key, value) in written_settings(text) {
            address.set(key, value)?;
        }
        Ok(address)
    }

    fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        let like = |example| format!("use a value such as {key}={example}");
        let count = || text.parse().ok().filter(|count| *count > 0).ok_or_else(|| like("2"));
        let mib =
            || value::whole(text, value::MIB, 1, u32::MAX).map(u64::from).map_err(|_| like("8G"));
        let time =
            || value::time(text).ok().filter(|time| time.as_secs() > 0).ok_or_else(|| like("5m"));
        match key {
            _ if text.is_empty() => return Err(SYNTAX.to_owned()),
            "image" => self.image = text.replace("{tag}", greeting::IMAGE_TAG),
            "arch" => {
                self.arch = Some(match text {
                    "amd64" | "x86_64" => Arch::X86_64,
                    "arm64" | "aarch64" => Arch::Aarch64,
                    _ => return Err(like("amd64")),
                });
            }
            "kvm" => self.kvm = Some(text.to_owned()),
            "pods" => self.pods = count()?,
            "tests" => self.tests = count()?,
            "memory" => self.memory_mib = mib()?,
            "storage" => self.storage_mib = Some(mib()?),
            "volume" => self.volume = Some(text.to_owned()),
            "template" => self.template = Some(text.to_owned()),
            "run" => self.run = Some(text.to_owned()),
            "idle" => self.idle = time()?,
            "deadline" => self.deadline = time()?,
            "pending" => self.pending = time()?,
            _ => return Err(SYNTAX.to_owned()),
        }
        Ok(())
    }
}

impl fmt::Display for PodAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(without_settings(&self.text))
    }
}

fn without_settings(address: &str) -> &str {
    address.split_once('?').map_or(address, |(place, _)| place)
}

pub(super) fn written_settings(address: &str) -> BTreeMap<&str, &str> {
    let query = address.split_once('?').map_or("", |(_, query)| query);
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect()
}

/// Turns any text into a DNS label, the form of Kubernetes names. Text that is already one stays unchanged.
pub(super) fn dns_label(text: &str, length_max: usize) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let label: String = text.chars().take(length_max).map(plain).collect();
    label.trim_matches('-').to_owned()
}
