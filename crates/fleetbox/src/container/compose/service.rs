//! Translates one service of a Compose model (the output of `docker compose config`) into a container and the options
//! of its VM.
//!
//! Each function consumes the keys that it supports from a [`ComposeKeys`], which reports the remaining keys as
//! unsupported when it is dropped. Its `accept` methods consume keys that need no translation, and `refuse` records a
//! problem without stopping. Anything that involves other services is only collected here, for the `links` module to
//! resolve.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use super::keys::ComposeKeys;
use super::runtime;
use super::storage::{self, StorageUse};
use super::vm_options::{ComposeVmOptions, EXTENSION};
use crate::container::image::archive_path;
use crate::container::spec::{
    ContainerSpec, DependsCondition, HealthSchedule, PullPolicy, RestartPolicy,
};
use crate::model::spec::Arch;

/// The guest's sshd and resolver listen on these, and the container shares their network.
const RESERVED_PORTS: [u16; 2] = [22, 53];
/// The memory that a VM needs in addition to its container's limit.
const GUEST_MEMORY_MIB: u32 = 256;
/// These only matter to a person who runs `docker compose`.
const IGNORED_KEYS: [&str; 4] = ["annotations", "attach", "develop", "logging"];
/// The longest `stop_grace_period`. fleetbox waits at most five minutes for a container to stop.
const GRACE_PERIOD_MAX_S: u64 = 240;

/// The top-level parts of a Compose file that a service may refer to.
pub(super) struct ComposeProject<'a> {
    pub name: &'a str,
    /// The file, or the directory that contains the default files.
    pub path: &'a Path,
    pub directory: &'a Path,
    pub networks: Value,
    pub volumes: Value,
    pub secrets: Value,
    pub vm: &'a ComposeVmOptions,
}

/// A translated service, with the details that the `links` module needs to connect it to the others.
#[derive(Debug, Clone, Default)]
pub(super) struct ComposeService {
    pub name: String,
    /// The container's settings. Its `service` field contains those that only a Compose file can give.
    pub container: ContainerSpec,
    pub vm: ComposeVmOptions,
    pub ports: Vec<ServicePort>,
    /// The names of the service on each of its networks.
    pub networks: BTreeMap<String, Vec<String>>,
    /// Whether it asks for the network namespace of the host or of another container.
    pub shares_network: bool,
    pub depends_on: BTreeMap<String, DependsCondition>,
    pub storage: Vec<StorageUse>,
    /// The container name that Compose generates. `None` if the file sets `container_name`.
    pub default_name: Option<String>,
    /// The entries of Compose's `links` key. Each is `SERVICE` or `SERVICE:ALIAS`.
    pub links: Vec<String>,
    pub arch: Option<Arch>,
    pub ignored_keys: Vec<&'static str>,
}

#[derive(Debug, Clone)]
pub(super) struct ServicePort {
    pub target: u16,
    pub published: Option<u16>,
    pub is_udp: bool,
}

/// Translates one service. Any problems are recorded through `keys`.
pub(super) fn translate(
    name: &str,
    mut keys: ComposeKeys<'_>,
    project: &ComposeProject<'_>,
) -> ComposeService {
    let mut service = ComposeService { name: name.to_owned(), ..ComposeService::default() };
    service.container.service.name = Some(name.to_owned());
    // Compose has already left out the services whose profiles are not active.
    keys.accept(&["profiles"]);
    service.ignored_keys = IGNORED_KEYS.into_iter().filter(|key| keys.has(key)).collect();
    keys.accept(&IGNORED_KEYS);
    let mut extension = keys.section(EXTENSION);
    service.vm = ComposeVmOptions::read(&mut extension, project.directory);
    service.container.is_job = extension.take("job").unwrap_or(false);

    service.read_image(&mut keys, project);
    service.read_process(&mut keys);
    service.read_health_check(keys.section("healthcheck"));
    if let Some(timeout) = service.vm.start_timeout.or(project.vm.start_timeout) {
        service.container.start_timeout = Some(timeout);
    }
    service.read_resources(keys.section("deploy"), project);
    runtime::read(&mut service.container.service, &mut keys);
    service.read_networks(&mut keys, project);
    service.read_ports(&mut keys);
    service.read_dependencies(&mut keys);
    storage::read_volumes(&mut service, &mut keys, project);
    storage::read_tmpfs(&mut service, &mut keys);
    storage::read_secrets(&mut service, &mut keys, project);
    service
}

impl ComposeService {
    fn read_image(&mut self, keys: &mut ComposeKeys<'_>, project: &ComposeProject<'_>) {
        if keys.take::<Value>("build").is_some() {
            self.container.service.built_by = Some(project.path.to_owned());
        }
        self.arch = keys.parsed("platform", |text| {
            match text.trim_start_matches("linux/").split('/').next() {
                Some("amd64" | "x86_64") => Ok(Arch::X86_64),
                Some("arm64" | "aarch64") => Ok(Arch::Aarch64),
                _ => Err("use linux/amd64 or linux/arm64"),
            }
        });
        self.container.service.pull_policy = match keys.text("pull_policy").as_deref() {
            // `build` needs no policy of its own, because a service with a `build` key is built at every start.
            None | Some("missing" | "if_not_present" | "build") => PullPolicy::Missing,
            Some("never") => PullPolicy::Never,
            // Besides `always`, this covers periodic policies such as `daily`.
            Some(_) => PullPolicy::Always,
        };
        // Without `image`, Compose names the image that it builds after the project and the service.
        let image = keys.text("image").unwrap_or_else(|| format!("{}-{}", project.name, self.name));
        self.container.image = match archive_path(&image) {
            Some(path) => project.directory.join(path).display().to_string(),
            None => image,
        };
    }

    fn read_process(&mut self, keys: &mut ComposeKeys<'_>) {
        let container = &mut self.container;
        container.env = keys.take("environment").unwrap_or_default();
        container.entrypoint = keys.take("entrypoint");
        container.command = keys.take("command");
        container.user = keys.text("user");
        let service = &mut container.service;
        service.hostname = keys.text("hostname");
        service.stop_signal = keys.text("stop_signal");
        service.stop_timeout_s = keys.parsed("stop_grace_period", grace_seconds);
        service.restart = keys.parsed("restart", restart_policy).unwrap_or_default();

        let options = &mut service.podman_options;
        let capabilities: Vec<String> = keys.take("cap_add").unwrap_or_default();
        options.extend(capabilities.iter().map(|capability| format!("--cap-add={capability}")));
        let labels: BTreeMap<String, String> = keys.take("labels").unwrap_or_default();
        options.extend(labels.iter().map(|(name, value)| format!("--label={name}={value}")));
        if keys.take("stdin_open") == Some(true) {
            options.push("--interactive".to_owned());
        }
        for (name, value) in keys.take::<BTreeMap<String, String>>("sysctls").unwrap_or_default() {
            // The container has no network namespace of its own, so network sysctls are set in the VM.
            if name.starts_with("net.") {
                service.network_sysctls.push(format!("{name}={value}"));
            } else {
                options.push(format!("--sysctl={name}={value}"));
            }
        }
    }

    fn read_health_check(&mut self, mut keys: ComposeKeys<'_>) {
        self.container.health_test = keys.take("test");
        if keys.take("disable") == Some(true) {
            self.container.health_test = Some(vec!["NONE".to_owned()]);
        }
        let retries = keys.take("retries").unwrap_or_default();
        let mut duration = |key| keys.parsed(key, humantime::parse_duration);
        self.container.service.health_timeout = duration("timeout");
        self.container.service.health_schedule = HealthSchedule {
            interval: duration("interval").unwrap_or_default(),
            start_period: duration("start_period").unwrap_or_default(),
            start_interval: duration("start_interval").unwrap_or_default(),
            retries,
        };
    }

    /// Passes the CPU and memory limits to podman, and enlarges the VM if the container needs more memory.
    fn read_resources(&mut self, mut deploy: ComposeKeys<'_>, project: &ComposeProject<'_>) {
        deploy.accept_only("replicas", "1");
        deploy.accept_empty("placement");
        let mut resources = deploy.section("resources");

        let mut limits = resources.section("limits");
        let options = &mut self.container.service.podman_options;
        if let Some(cpus) = limits.parsed("cpus", str::parse::<f64>) {
            options.push(format!("--cpus={cpus}"));
        }
        let limit_bytes = limits.parsed("memory", str::parse::<u64>);
        if let Some(bytes) = limit_bytes {
            options.push(format!("--memory={bytes}"));
        }
        let reserved_bytes = resources.section("reservations").parsed("memory", str::parse::<u64>);

        // A size in the service's own `x-fleetbox` takes precedence, and a small limit never shrinks the VM. Otherwise
        // the VM must fit both the limit and the reservation, so `max` takes the larger, or the only one that is set.
        if self.vm.memory_mib.is_none()
            && let Some(container_bytes) = limit_bytes.max(reserved_bytes)
        {
            let container_mib = u32::try_from(container_bytes >> 20).unwrap_or(u32::MAX);
            let needed_mib = container_mib.saturating_add(GUEST_MEMORY_MIB);
            let default_mib = project.vm.memory_mib.unwrap_or(super::MEMORY_MIB);
            if needed_mib > default_mib {
                self.vm.memory_mib = Some(needed_mib);
            }
        }
    }

    /// Collects the names by which other services can reach this one on each of its networks.
    fn read_networks(&mut self, keys: &mut ComposeKeys<'_>, project: &ComposeProject<'_>) {
        match keys.text("network_mode") {
            // A mode with a colon is `service:NAME` or `container:NAME`. The `links` module reports all such services
            // together.
            Some(mode) if mode == "host" || mode.contains(':') => self.shares_network = true,
            Some(_) => keys.refuse("network_mode", "is not supported"),
            None => {}
        }
        self.links = keys.take("links").unwrap_or_default();

        if !keys.has("container_name") {
            self.default_name = Some(format!("{}-{}-1", project.name, self.name));
        }
        let mut own_names = vec![self.name.clone()];
        own_names.extend(keys.text("container_name"));
        own_names.extend(self.container.service.hostname.clone());

        for (network, mut attachment) in keys.named_sections("networks") {
            let aliases: Vec<String> = attachment.take("aliases").unwrap_or_default();
            // All VMs share one real network, so only a plain bridge network without address settings can be imitated.
            let mut definition =
                keys.child(&format!("networks.{network}"), project.networks[&network].clone());
            definition.accept(&["name", "labels", "attachable"]);
            definition.accept_only("driver", "bridge");
            definition.accept_empty("ipam");
            self.networks.insert(network, [&own_names[..], &aliases].concat());
        }
    }

    fn read_ports(&mut self, keys: &mut ComposeKeys<'_>) {
        // The text may be a range or include a protocol, as in `80-81/tcp`. Docker uses the first free port of a range.
        let first_port = |text: &str| text.split(['-', '/']).next().unwrap_or(text).parse::<u16>();
        for mut port in keys.listed_sections("ports") {
            // Published ports are only forwarded from the host's loopback interface.
            port.accept(&["mode", "host_ip", "name", "app_protocol"]);
            let published = port.parsed("published", first_port);
            let is_udp = port.text("protocol").is_some_and(|protocol| protocol == "udp");
            let Some(target) = port.take("target") else { continue };
            refuse_reserved(keys, "ports", target);
            self.ports.push(ServicePort { target, published, is_udp });
        }
        let exposed: Vec<String> = keys.take("expose").unwrap_or_default();
        for port in exposed.iter().filter_map(|text| first_port(text).ok()) {
            refuse_reserved(keys, "expose", port);
        }
    }

    fn read_dependencies(&mut self, keys: &mut ComposeKeys<'_>) {
        for (other, mut dependency) in keys.named_sections("depends_on") {
            // `restart` only affects `docker compose restart`. `required` makes no difference either: an optional
            // dependency is either not selected, or has to start like every other service.
            dependency.accept(&["required", "restart"]);
            let condition = dependency.parsed("condition", |text| match text {
                "service_started" => Ok(DependsCondition::Started),
                "service_healthy" => Ok(DependsCondition::Healthy),
                "service_completed_successfully" => Ok(DependsCondition::Completed),
                _ => Err("it is not a known condition"),
            });
            self.depends_on.insert(other, condition.unwrap_or(DependsCondition::Started));
        }
    }
}

fn refuse_reserved(keys: &ComposeKeys<'_>, key: &str, port: u16) {
    if RESERVED_PORTS.contains(&port) {
        keys.refuse(key, &format!("has the container port {port}, which the VM uses itself"));
    }
}

fn grace_seconds(text: &str) -> Result<u64, String> {
    match humantime::parse_duration(text).map_err(|e| e.to_string())?.as_secs() {
        seconds @ ..=GRACE_PERIOD_MAX_S => Ok(seconds),
        _ => Err("the limit is four minutes".to_owned()),
    }
}

fn restart_policy(text: &str) -> Result<RestartPolicy, &'static str> {
    match text {
        "no" => Ok(RestartPolicy::Never),
        "always" | "unless-stopped" => Ok(RestartPolicy::Always),
        "on-failure" => Ok(RestartPolicy::OnFailure { retries: None }),
        _ => match text.strip_prefix("on-failure:").and_then(|count| count.parse().ok()) {
            Some(retries) => Ok(RestartPolicy::OnFailure { retries: Some(retries) }),
            None => Err("use no, always, unless-stopped or on-failure"),
        },
    }
}
