//! Merges a container's settings with its image's defaults, and generates the files that configure it in the guest:
//! shell variables with podman's arguments, `containers.conf`, and options for the systemd unit. Nothing here does I/O.
//!
//! podman runs the unpacked layers with `--rootfs`, so it never sees the image's configuration, and every default must
//! be passed explicitly. Where podman and Docker behave differently, these settings select Docker's behavior. A
//! container's *peers* are the services of its Compose file, including its own.
//!
//! `podman load` would apply the image's defaults, but it takes an emulated guest several times as long as unpacking
//! the layers with tar.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;

use super::image::ImageDescription;
use super::spec::{ContainerMount, ContainerSpec, MountSource, RestartPolicy, ServicePeer};
use crate::api::vm::container::{CONTAINER_DIR, VOLUMES_DIR};
use crate::model::address::in_ipv6;
use crate::ssh::shell_word;

/// The lower bound for the timeout of one health check. The configured timeout assumes native speed, but `podman exec`
/// alone takes seconds in an emulated guest.
const HEALTH_TIMEOUT_MIN: Duration = Duration::from_mins(1);
/// The upper bound. The command that runs the check in the guest is itself limited to five minutes.
const HEALTH_TIMEOUT_MAX: Duration = Duration::from_mins(4);

/// systemd's default time for a unit to stop.
const SYSTEMD_STOP_TIMEOUT_S: u64 = 90;

/// The options of `podman run` that every container gets.
const FIXED_OPTIONS: [&str; 10] = [
    "--network=host",
    // The container then stays in the cgroup of its systemd unit, so systemd stops it in order and filters its traffic.
    "--cgroups=split",
    // The attached output already goes to the journal.
    "--log-driver=none",
    "--sdnotify=ignore",
    "--systemd=false",
    "--security-opt=label=disable",
    // Docker's defaults, where podman's differ.
    "--pids-limit=-1",
    "--read-only-tmpfs=false",
    "--shm-size=67108864",
    "--http-proxy=false",
];
const DOCKER_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW SETFCAP \
    SETGID SETPCAP SETUID SYS_CHROOT";
const DOCKER_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// `guest/container/resolver.py` listens at this address.
const DNS_OPTIONS: [&str; 3] = ["--dns=127.0.0.11", "--dns-search=.", "--dns-opt=ndots:0"];
/// Docker lets every user of a container listen on low ports and send pings.
const DOCKER_SYSCTLS: [&str; 2] =
    ["net.ipv4.ip_unprivileged_port_start=0", "net.ipv4.ping_group_range=0 2147483647"];

/// Everything that determines one container's configuration in its VM.
pub(super) struct GuestSettings<'a> {
    pub spec: &'a ContainerSpec,
    pub image: &'a ImageDescription,
    pub hostname: &'a str,
    pub address: IpAddr,
    /// The addresses of the VMs that start together, by label.
    pub addresses: &'a BTreeMap<String, IpAddr>,
}

/// A mount, and the guest path at which its contents are stored.
pub(super) struct PlacedMount {
    pub mount: ContainerMount,
    pub path: String,
}

pub(super) fn secret_path(index: usize) -> String {
    format!("{CONTAINER_DIR}/secrets/{index}")
}

/// Returns the container's command line: the entrypoint followed by the command, combined by Docker's rules.
pub(super) fn command_line(spec: &ContainerSpec, image: &ImageDescription) -> Vec<String> {
    let mut words = Vec::new();

    // A single empty word is how Docker's users clear an entrypoint.
    if let Some(entrypoint) = spec.entrypoint.as_ref().or(image.defaults.entrypoint.as_ref())
        && *entrypoint != [""]
    {
        words.extend_from_slice(entrypoint);
    }

    // Overriding the entrypoint also discards the image's command.
    if let Some(command) = &spec.command {
        words.extend_from_slice(command);
    } else if spec.entrypoint.is_none()
        && let Some(command) = &image.defaults.cmd
    {
        words.extend_from_slice(command);
    }
    words
}

/// Returns the command line of the container's health check, or an empty list if it has none.
pub(super) fn health_check_command(spec: &ContainerSpec, image: &ImageDescription) -> Vec<String> {
    let image_test = image.health_check().and_then(|check| check.test.as_ref());
    let Some(test) = spec.health_test.as_ref().or(image_test) else { return Vec::new() };
    match test.split_first() {
        Some((kind, words)) if kind == "CMD" => words.to_vec(),
        Some((kind, words)) if kind == "CMD-SHELL" => {
            let mut command = match &image.defaults.shell {
                Some(shell) if !shell.is_empty() => shell.clone(),
                _ => vec!["/bin/sh".to_owned(), "-c".to_owned()],
            };
            command.push(words.join(" "));
            command
        }
        // `NONE` turns the check off.
        _ => Vec::new(),
    }
}

/// If the option starts with `prefix`, returns its capability in upper case and without `CAP_`.
fn parse_capability_option(option: &str, prefix: &str) -> Option<String> {
    let capability = option.strip_prefix(prefix)?.to_uppercase();
    Some(capability.trim_start_matches("CAP_").to_owned())
}

/// Quotes and joins words, so that a shell's `eval` splits them into the same list.
fn shell_list(words: &[String]) -> String {
    words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ")
}

impl GuestSettings<'_> {
    /// Returns the container's own mounts, followed by an anonymous volume for each volume that the image declares at
    /// another path.
    pub(super) fn mounts(&self) -> Vec<PlacedMount> {
        let mut mounts = self.spec.mounts.clone();
        for target in self.image.defaults.volumes.iter().flat_map(BTreeMap::keys) {
            let target = format!("/{}", target.trim_matches('/'));
            if mounts.iter().all(|mount| mount.target.trim_end_matches('/') != target) {
                mounts.push(ContainerMount {
                    source: MountSource::Anonymous,
                    target,
                    is_read_only: false,
                    options: Vec::new(),
                });
            }
        }

        let mut placed = Vec::new();
        for (index, mount) in mounts.into_iter().enumerate() {
            let path = match &mount.source {
                MountSource::Volume(name) => format!("{VOLUMES_DIR}/{name}"),
                // A crash test puts `VOLUMES_DIR` on the disk whose writes it records. A read-only mount has no writes
                // to record.
                _ if mount.is_read_only => format!("{CONTAINER_DIR}/read-only/{index}"),
                // This cannot collide with a named volume, because no name starts with an underscore.
                _ => format!("{VOLUMES_DIR}/_{index}"),
            };
            placed.push(PlacedMount { mount, path });
        }
        placed
    }

    /// Returns the shell assignments that `guest/container/control.sh` reads. A list is quoted twice: word by word for
    /// the script's `eval`, and then as a whole for the assignment.
    pub(super) fn variables(&self) -> String {
        let service = &self.spec.service;

        // Each layer's directory is named after its index, and overlayfs lists the top layer first.
        let layers: Vec<_> =
            (0..self.image.layer_digests.len()).rev().map(|layer| layer.to_string()).collect();

        let mut sysctls = DOCKER_SYSCTLS.map(String::from).to_vec();
        sysctls.extend_from_slice(&service.network_sysctls);

        // The container shares the VM's network, so its health check could succeed against one of the VM's daemons. The
        // guest therefore refuses the container's connections to any daemon on `own_ports`, the ports that the
        // container expects to own. Those are the exposed ports, and any number in the health check that could be a
        // port.
        let health_check = health_check_command(self.spec, self.image);
        let exposed_ports: Vec<_> =
            self.image.exposed_tcp_ports().map(|port| port.to_string()).collect();
        let numbers =
            health_check.iter().flat_map(|word| word.split(|c: char| !c.is_ascii_digit()));
        let mut own_ports: Vec<_> =
            numbers.filter(|number| number.parse::<u16>().is_ok()).collect();
        own_ports.extend(exposed_ports.iter().map(String::as_str));

        let peer_addresses: Vec<_> = service
            .peers
            .iter()
            .filter_map(|peer| self.peer_address(peer))
            .map(|address| address.to_string())
            .collect();

        let variables = [
            ("user", self.user().cloned().unwrap_or_else(|| "0".to_owned())),
            ("address", self.address.to_string()),
            ("peer_addresses", peer_addresses.join(" ")),
            ("service_names", self.service_names()),
            // While none of these is open, an entrypoint script counts as still initializing.
            ("exposed_ports", exposed_ports.join(" ")),
            ("own_ports", own_ports.join(" ")),
            ("tmpfs_mounts", shell_list(&self.tmpfs_mounts())),
            ("layers", layers.join(":")),
            ("is_job", self.spec.is_job.to_string()),
            ("sysctls", shell_list(&sysctls)),
            ("run_arguments", shell_list(&self.run_arguments())),
            ("health_check", shell_list(&health_check)),
            ("health_timeout_s", self.health_timeout().as_secs().to_string()),
        ];
        variables.map(|(name, value)| format!("{name}={}\n", shell_word(&value))).concat()
    }

    fn peer_address(&self, peer: &ServicePeer) -> Option<IpAddr> {
        self.addresses.get(peer.label.as_str()).copied()
    }

    /// Returns the JSON table of names and addresses for the guest's DNS server (`guest/container/resolver.py`). As in
    /// Docker, only Compose services get that server, so the result is empty for any other container.
    fn service_names(&self) -> String {
        let mut names: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for peer in &self.spec.service.peers {
            if peer.names.is_empty() {
                // A peer that shares no network with this service has no names, and must not resolve. List its label
                // without addresses, because the cluster's DNS server would otherwise answer for it.
                names.entry(peer.label.to_string()).or_default();
                continue;
            }
            for name in peer.names.iter().chain(&peer.default_name) {
                let addresses = names.entry(name.to_lowercase()).or_default();
                addresses.extend(self.peer_address(peer));
            }
        }
        if names.is_empty() { String::new() } else { json!(names).to_string() }
    }

    /// Returns `PATH:OPTIONS` for each tmpfs. Unlike Docker, podman would copy the image's files into a tmpfs and allow
    /// programs to run from it, so this adds `notmpcopyup` and defaults to `noexec`.
    fn tmpfs_mounts(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        for mount in &self.spec.mounts {
            if !matches!(mount.source, MountSource::Tmpfs) {
                continue;
            }
            let mut options: Vec<_> = mount.options.iter().map(String::as_str).collect();
            let has_exec_or_noexec = options.iter().any(|option| option.ends_with("exec"));
            if !has_exec_or_noexec {
                options.push("noexec");
            }
            if mount.is_read_only {
                options.push("ro");
            }
            arguments.push(format!("{}:notmpcopyup,{}", mount.target, options.join(",")));
        }
        arguments
    }

    /// Returns the text of `containers.conf`, which sets the container's capabilities.
    ///
    /// They are not passed with `--cap-add`, because podman grants those capabilities to a non-root user too, and
    /// Docker does not.
    pub(super) fn podman_configuration(&self) -> String {
        let dropped = self.capabilities_in_options("--cap-drop=");
        let mut capabilities = self.capabilities_in_options("--cap-add=");
        // The file cannot express `ALL`, so `run_arguments` handles it.
        capabilities.remove("ALL");
        if !dropped.contains("ALL") {
            let defaults = DOCKER_CAPABILITIES.split(' ').map(str::to_owned);
            capabilities.extend(defaults.filter(|capability| !dropped.contains(capability)));
        }
        format!("[containers]\ndefault_capabilities = {}\n", json!(capabilities))
    }

    /// Returns the capabilities named by the service's options that start with `prefix`.
    fn capabilities_in_options(&self, prefix: &str) -> BTreeSet<String> {
        let options = self.spec.service.podman_options.iter();
        options.filter_map(|option| parse_capability_option(option, prefix)).collect()
    }

    fn user(&self) -> Option<&String> {
        self.spec
            .user
            .as_ref()
            .or(self.image.defaults.user.as_ref())
            .filter(|user| !user.is_empty())
    }

    pub(super) fn working_dir(&self) -> Option<&String> {
        self.spec.service.working_dir.as_ref().or(self.image.defaults.working_dir.as_ref())
    }

    fn health_timeout(&self) -> Duration {
        let image_timeout =
            self.image.health_check().map(|check| Duration::from_nanos(check.timeout_ns));
        let timeout = self.spec.service.health_timeout.or(image_timeout).unwrap_or_default();
        timeout.clamp(HEALTH_TIMEOUT_MIN, HEALTH_TIMEOUT_MAX)
    }

    /// Returns the arguments of `podman run`, which end with the container's command line.
    fn run_arguments(&self) -> Vec<String> {
        let defaults = &self.image.defaults;
        let service = &self.spec.service;
        let mut words = FIXED_OPTIONS.map(String::from).to_vec();
        let optional = [
            ("user", self.user()),
            ("workdir", self.working_dir()),
            ("stop-signal", service.stop_signal.as_ref().or(defaults.stop_signal.as_ref())),
        ];
        for (option, value) in optional {
            if let Some(value) = value
                && !value.is_empty()
            {
                words.push(format!("--{option}={value}"));
            }
        }
        if let Some(seconds) = service.stop_timeout_s {
            words.push(format!("--stop-timeout={seconds}"));
        }

        // `guest/container/control.sh` drops podman's default variables, so add Docker's: PATH, and TERM if there is a
        // terminal.
        words.push(format!("--env=PATH={DOCKER_PATH}"));
        if service.podman_options.iter().any(|option| option == "--tty") {
            words.push("--env=TERM=xterm".to_owned());
        }
        words.extend(self.environment().iter().map(|variable| format!("--env={variable}")));

        words.push(format!("--hostname={}", self.hostname));
        words.push(format!("--add-host={}:{}", self.hostname, self.address));
        if !service.peers.is_empty() {
            words.extend(DNS_OPTIONS.map(String::from));
        }

        for PlacedMount { mount, path } in self.mounts() {
            let access = if mount.is_read_only { "ro" } else { "rw" };
            // The guest adds each tmpfs from `tmpfs_mounts`, because its default mode depends on the unpacked image.
            if !matches!(mount.source, MountSource::Tmpfs) {
                words.push(format!("--volume={path}:{}:{access}", mount.target));
            }
        }
        for (index, secret) in service.secrets.iter().enumerate() {
            words.push(format!("--volume={}:{}:ro", secret_path(index), secret.target));
        }

        // Capabilities normally go into `containers.conf` instead. That file cannot express `ALL`, so in that case the
        // capability options stay on the command line.
        let adds_all_capabilities = self.capabilities_in_options("--cap-add=").contains("ALL");
        for option in &service.podman_options {
            if adds_all_capabilities || !option.starts_with("--cap-") {
                words.push(option.clone());
            }
        }
        if service.has_init {
            words.push("--init".to_owned());
        }

        words.extend(["--rootfs".to_owned(), format!("{CONTAINER_DIR}/root")]);
        words.extend(command_line(self.spec, self.image));
        words
    }

    /// Returns `NAME=VALUE` for the image's variables that the container neither overrides nor removes, followed by the
    /// container's own variables.
    fn environment(&self) -> Vec<String> {
        let mut variables = Vec::new();
        for variable in self.image.defaults.env.iter().flatten() {
            if let Some((name, _)) = variable.split_once('=')
                && !self.spec.env.contains_key(name)
            {
                variables.push(variable.clone());
            }
        }
        for (name, value) in &self.spec.env {
            if let Some(value) = value {
                variables.push(format!("{name}={value}"));
            }
        }
        variables
    }

    /// Returns the lines to append to the container's systemd unit. They contain no text from the user.
    pub(super) fn unit_options(&self) -> String {
        let mut lines = Vec::new();
        let mut starts_max = 0;
        match self.spec.service.restart {
            RestartPolicy::Never => {}
            RestartPolicy::Always if !self.spec.is_job => lines.push("Restart=always".to_owned()),
            // A job is a container that runs once, so it must not run again after it has completed.
            RestartPolicy::Always => lines.push("Restart=on-failure".to_owned()),
            RestartPolicy::OnFailure { retries } => {
                lines.push("Restart=on-failure".to_owned());
                // The first start counts towards systemd's limit too.
                starts_max = retries.map_or(0, |retries| retries.saturating_add(1));
            }
        }
        if let Some(seconds) = self.spec.service.stop_timeout_s {
            // podman enforces the grace period, so systemd's own timeout must be longer.
            lines
                .push(format!("TimeoutStopSec={}", seconds.saturating_add(SYSTEMD_STOP_TIMEOUT_S)));
        }

        // All VMs are on one network, so systemd's packet filter separates services that share no Compose network.
        let unreachable = self.spec.service.peers.iter().filter(|peer| peer.names.is_empty());
        for address in unreachable.filter_map(|peer| self.peer_address(peer)) {
            lines.push(format!("IPAddressDeny={address}"));
            if let IpAddr::V4(address) = address {
                lines.push(format!("IPAddressDeny={}", in_ipv6(address)));
            }
        }

        // With an infinite interval, the burst limits the total number of starts. A burst of 0 turns the limit off.
        lines.push(format!(
            "\n[Unit]\nStartLimitIntervalSec=infinity\nStartLimitBurst={starts_max}\n"
        ));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::super::Container;
    use super::super::image::ImageDefaults;
    use super::*;

    fn image() -> ImageDescription {
        let words = |text: &str| Some(text.split(' ').map(String::from).collect());
        let defaults = ImageDefaults {
            entrypoint: words("entry point"),
            cmd: words("default"),
            env: words("KEPT=image REPLACED=image"),
            volumes: Some([("/data/".into(), ().into()), ("/logs".into(), ().into())].into()),
            ..ImageDefaults::default()
        };
        ImageDescription {
            defaults,
            layer_digests: vec![String::new(); 3],
            ..ImageDescription::default()
        }
    }

    #[test]
    fn the_entrypoint_and_the_command_combine_as_in_docker() {
        let base = || Container::new("x");
        for (container, expected) in [
            (base(), "entry point default"),
            (base().command(["own"]), "entry point own"),
            (base().entrypoint(["other"]), "other"),
            (base().entrypoint([""]).command(["own"]), "own"),
        ] {
            assert_eq!(command_line(&container.0, &image()).join(" "), expected);
        }
    }

    #[test]
    fn the_guests_shell_gets_every_word_unchanged() {
        let awkward = "it's \"$HOME\" `id` %h\n\\ *";
        let container = Container::new("x")
            .env("REPLACED", awkward)
            .command([awkward, ""])
            .volume("v", "/data");
        let settings = GuestSettings {
            spec: &container.0,
            image: &image(),
            hostname: "db",
            address: [10, 0, 0, 1].into(),
            addresses: &BTreeMap::new(),
        };
        let script =
            settings.variables() + r#"eval "set -- $layers $run_arguments"; printf '%s\0' "$@""#;
        let printed =
            std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
        let printed = String::from_utf8(printed).unwrap();
        let words: Vec<_> = printed.split_terminator('\0').collect();

        assert_eq!(words[0], "2:1:0");
        assert!(words.ends_with(&["entry", "point", awkward, ""]), "{words:?}");
        let with = |prefix: &str| {
            words.iter().filter_map(|word| word.strip_prefix(prefix)).collect::<Vec<_>>()
        };
        assert_eq!(with("--env=REPLACED="), [awkward]);
        assert_eq!(with("--env=KEPT="), ["image"]);
        assert_eq!(with("--volume=/var/lib/fleetbox/volumes/"), ["v:/data:rw", "_1:/logs:rw"]);
    }
}
