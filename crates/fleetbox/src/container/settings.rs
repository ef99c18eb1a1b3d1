//! Owns turning a container and its image's defaults into the guest's settings: podman's arguments, and the unit's
//! options. It is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;

use super::image::ImageDescription;
use super::spec::{ContainerMount, ContainerSpec, MountSource, RestartPolicy};
use crate::api::vm::container::{CONTAINER_DIR, VOLUMES_DIR};
use crate::model::address::in_ipv6;
use crate::ssh::shell_word;

/// A health check's own timeout is meant for a native container. `podman exec` alone takes seconds in an emulated guest.
const HEALTH_TIMEOUT_MIN: Duration = Duration::from_mins(1);
const HEALTH_TIMEOUT_MAX: Duration = Duration::from_mins(4);

const FIXED_OPTIONS: [&str; 10] = [
    "--network=host",
    // The container then stays in its unit, so systemd stops it in order and filters its traffic.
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

pub(super) struct GuestSettings<'a> {
    pub spec: &'a ContainerSpec,
    pub image: &'a ImageDescription,
    pub hostname: &'a str,
    pub address: IpAddr,
    /// The addresses of the VMs that start together, by label.
    pub addresses: &'a BTreeMap<String, IpAddr>,
}

/// A mount with its place in the guest.
pub(super) struct PlacedMount {
    pub mount: ContainerMount,
    pub path: String,
}

pub(super) fn secret_path(index: usize) -> String {
    format!("{CONTAINER_DIR}/secrets/{index}")
}

/// The entrypoint followed by the command, by Docker's rules.
pub(super) fn command_line(spec: &ContainerSpec, image: &ImageDescription) -> Vec<String> {
    let entrypoint = spec.entrypoint.as_ref().or(image.defaults.entrypoint.as_ref());
    let default_command = image.defaults.cmd.as_ref().filter(|_| spec.entrypoint.is_none());
    let command = spec.command.as_ref().or(default_command);
    // A single empty word is how Docker's users clear an entrypoint.
    let entrypoint = entrypoint.filter(|words| **words != [""]);
    entrypoint.into_iter().chain(command).flatten().cloned().collect()
}

/// The words of the health check. Empty if there is none.
pub(super) fn health_check_command(spec: &ContainerSpec, image: &ImageDescription) -> Vec<String> {
    let of_image = image.health_check().and_then(|check| check.test.as_ref());
    match spec.health_test.as_ref().or(of_image).and_then(|test| test.split_first()) {
        Some((kind, words)) if kind == "CMD" => words.to_vec(),
        Some((kind, words)) if kind == "CMD-SHELL" => {
            let shell = image.defaults.shell.clone().filter(|shell| !shell.is_empty());
            [shell.unwrap_or_else(|| vec!["/bin/sh".into(), "-c".into()]), vec![words.join(" ")]]
                .concat()
        }
        _ => Vec::new(),
    }
}

fn parse_capability_option(option: &str, prefix: &str) -> Option<String> {
    Some(option.strip_prefix(prefix)?.to_uppercase().trim_start_matches("CAP_").to_owned())
}

impl GuestSettings<'_> {
    /// The container's own mounts, then a volume for each of the image's that they do not replace.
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
        let place = |(index, mount): (usize, ContainerMount)| {
            // No volume's name can start with an underscore.
            let path = match &mount.source {
                MountSource::Volume(name) => format!("{VOLUMES_DIR}/{name}"),
                _ if mount.is_read_only => format!("{CONTAINER_DIR}/read-only/{index}"),
                _ => format!("{VOLUMES_DIR}/_{index}"),
            };
            PlacedMount { mount, path }
        };
        mounts.into_iter().enumerate().map(place).collect()
    }

    /// The shell variables that `guest/container/control.sh` reads. Lists are quoted twice, for its `eval`.
    pub(super) fn variables(&self) -> String {
        let list = |words: &[String]| {
            words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ")
        };
        let layers: Vec<_> =
            (0..self.image.layer_digests.len()).rev().map(|layer| layer.to_string()).collect();
        let sysctls =
            [&DOCKER_SYSCTLS.map(String::from)[..], &self.spec.service.network_sysctls].concat();
        let check = health_check_command(self.spec, self.image);
        let exposed: Vec<_> = self.image.exposed_tcp_ports().map(|port| port.to_string()).collect();
        // Any number in the health check may be a port.
        let numbers = check.iter().flat_map(|word| word.split(|c: char| !c.is_ascii_digit()));
        let mut own_ports: Vec<_> = numbers.filter(|it| it.parse::<u16>().is_ok()).collect();
        own_ports.extend(exposed.iter().map(String::as_str));
        let peers = self
            .spec
            .service
            .peers
            .iter()
            .filter_map(|peer| self.addresses.get(peer.label.as_str()));
        let variables = [
            ("user", self.user().cloned().unwrap_or_else(|| "0".to_owned())),
            ("address", self.address.to_string()),
            ("peer_addresses", peers.map(IpAddr::to_string).collect::<Vec<_>>().join(" ")),
            ("service_names", self.service_names()),
            ("exposed_ports", exposed.join(" ")),
            ("own_ports", own_ports.join(" ")),
            ("tmpfs_mounts", list(&self.tmpfs_mounts())),
            ("layers", layers.join(":")),
            ("is_job", self.spec.is_job.to_string()),
            ("sysctls", list(&sysctls)),
            ("run_arguments", list(&self.run_arguments())),
            ("health_check", list(&check)),
            ("health_timeout_s", self.health_timeout().as_secs().to_string()),
        ];
        variables.map(|(name, value)| format!("{name}={}\n", shell_word(&value))).concat()
    }

    /// The argument of `guest/container/resolver.py`. As in Docker, only a Compose service has that server.
    fn service_names(&self) -> String {
        let mut names: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for peer in &self.spec.service.peers {
            if peer.names.is_empty() {
                // Otherwise the cluster's server would answer for the VM's label.
                names.entry(peer.label.to_string()).or_default();
                continue;
            }
            for name in peer.names.iter().chain(&peer.default_name) {
                names
                    .entry(name.to_lowercase())
                    .or_default()
                    .extend(self.addresses.get(peer.label.as_str()));
            }
        }
        if names.is_empty() { String::new() } else { json!(names).to_string() }
    }

    /// Each is `PATH:OPTIONS`. By itself, podman would copy the image's files into a tmpfs and let them run.
    fn tmpfs_mounts(&self) -> Vec<String> {
        let describe = |mount: &ContainerMount| {
            let mut options: Vec<_> = mount.options.iter().map(String::as_str).collect();
            if !options.iter().any(|option| option.ends_with("exec")) {
                options.push("noexec");
            }
            options.extend(mount.is_read_only.then_some("ro"));
            format!("{}:notmpcopyup,{}", mount.target, options.join(","))
        };
        self.spec
            .mounts
            .iter()
            .filter(|mount| matches!(mount.source, MountSource::Tmpfs))
            .map(describe)
            .collect()
    }

    /// The text of containers.conf(5). Capabilities go here, because podman also gives those from `--cap-add` to a user
    /// other than root, and Docker does not.
    pub(super) fn podman_configuration(&self) -> String {
        let named = |prefix| {
            let options = self.spec.service.podman_options.iter();
            options
                .filter_map(|option| parse_capability_option(option, prefix))
                .collect::<BTreeSet<_>>()
        };
        let dropped = named("--cap-drop=");
        let mut capabilities = named("--cap-add=");
        capabilities.remove("ALL");
        let defaults = DOCKER_CAPABILITIES.split(' ').map(str::to_owned);
        capabilities
            .extend(defaults.filter(|it| !dropped.contains(it) && !dropped.contains("ALL")));
        format!("[containers]\ndefault_capabilities = {}\n", json!(capabilities))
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
        let of_image =
            self.image.health_check().map(|check| Duration::from_nanos(check.timeout_ns));
        let timeout = self.spec.service.health_timeout.or(of_image).unwrap_or_default();
        timeout.clamp(HEALTH_TIMEOUT_MIN, HEALTH_TIMEOUT_MAX)
    }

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
            words.extend(
                value.filter(|value| !value.is_empty()).map(|value| format!("--{option}={value}")),
            );
        }
        words.extend(service.stop_timeout_s.map(|seconds| format!("--stop-timeout={seconds}")));
        // `guest/container/control.sh` drops podman's default variables. Docker only sets TERM with a terminal.
        words.push(format!("--env=PATH={DOCKER_PATH}"));
        if service.podman_options.iter().any(|option| option == "--tty") {
            words.push("--env=TERM=xterm".to_owned());
        }
        words.extend(self.environment().map(|variable| format!("--env={variable}")));
        words.push(format!("--hostname={}", self.hostname));
        words.push(format!("--add-host={}:{}", self.hostname, self.address));
        if !service.peers.is_empty() {
            words.extend(DNS_OPTIONS.map(String::from));
        }
        for PlacedMount { mount, path } in self.mounts() {
            let access = if mount.is_read_only { "ro" } else { "rw" };
            if !matches!(mount.source, MountSource::Tmpfs) {
                words.push(format!("--volume={path}:{}:{access}", mount.target));
            }
        }
        for (index, secret) in service.secrets.iter().enumerate() {
            words.push(format!("--volume={}:{}:ro", secret_path(index), secret.target));
        }
        // The configuration file cannot name all capabilities at once.
        let options = || service.podman_options.iter();
        let adds_all = options()
            .any(|option| parse_capability_option(option, "--cap-add=").as_deref() == Some("ALL"));
        words.extend(options().filter(|option| adds_all || !option.starts_with("--cap-")).cloned());
        words.extend(service.has_init.then(|| "--init".to_owned()));
        words.extend(["--rootfs".to_owned(), format!("{CONTAINER_DIR}/root")]);
        words.extend(command_line(self.spec, self.image));
        words
    }

    fn environment(&self) -> impl Iterator<Item = String> {
        let of_image =
            self.image.defaults.env.iter().flatten().filter_map(|pair| pair.split_once('='));
        let inherited = of_image.filter(|(name, _)| !self.spec.env.contains_key(*name));
        let own = self
            .spec
            .env
            .iter()
            .filter_map(|(name, value)| Some((name.as_str(), value.as_deref()?)));
        inherited.chain(own).map(|(name, value)| format!("{name}={value}"))
    }

    /// The lines to append to `guest/container.service`. They contain no text from the user.
    pub(super) fn unit_options(&self) -> String {
        let mut lines = Vec::new();
        let mut starts_max = 0;
        match self.spec.service.restart {
            RestartPolicy::Never => {}
            RestartPolicy::Always if !self.spec.is_job => lines.push("Restart=always".to_owned()),
            RestartPolicy::Always => lines.push("Restart=on-failure".to_owned()),
            RestartPolicy::OnFailure { retries } => {
                lines.push("Restart=on-failure".to_owned());
                starts_max = retries.map_or(0, |retries| retries.saturating_add(1));
            }
        }
        if let Some(seconds) = self.spec.service.stop_timeout_s {
            // podman enforces the grace period. systemd's timeout must be longer, so this adds its default of 90 s.
            lines.push(format!("TimeoutStopSec={}", seconds.saturating_add(90)));
        }
        let unreachable = self.spec.service.peers.iter().filter(|peer| peer.names.is_empty());
        let addresses = unreachable.filter_map(|peer| self.addresses.get(peer.label.as_str()));
        for address in addresses {
            lines.push(format!("IPAddressDeny={address}"));
            if let IpAddr::V4(address) = address {
                lines.push(format!("IPAddressDeny={}", in_ipv6(*address)));
            }
        }
        // A burst of 0 turns the limit off.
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
