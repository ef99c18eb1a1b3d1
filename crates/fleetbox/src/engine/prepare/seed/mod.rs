//! Writes a VM's *seed*: the small drive from which cloud-init gives a stock guest its name, user, keys and addresses.
//!
//! The seed is a FAT volume in cloud-init's `NoCloud` format, and is the same for every distribution. This file builds
//! fleetbox's own cloud-config and the network configuration, and `commands` supplies the boot commands. `additions`
//! combines that config with the caller's user data, using the tables in `modules`. `identity` and `agent` generate a
//! script that runs before cloud-init. A lean boot has no cloud-init, so `lean` writes a different kind of seed.
//!
//! A *fork* is a VM created from a snapshot, and a *golden snapshot* is a cached first boot. The output of `render` is
//! hashed into the cache keys of golden snapshots, so any change to it invalidates them.
//!
//! # The first boot runs few modules
//! Python is slow under emulation, and cloud-init spends most of a first boot importing modules that find nothing to
//! do. The seed therefore lists the modules to run: the ones that it needs, the ones that run a user's or an image's
//! scripts, and `apt_configure`, without which some images have no package sources.
//!
//! It leaves out the modules for settings that it does not use (ntp, timezone, keyboard, locale, `disk_setup`,
//! `ca_certs`, rsyslog, snap, lxd, puppet, chef, …), the two that print key fingerprints to the console, and
//! `grub_dpkg`, because the guest's boot loader is not used. A module is added back if the caller's user data needs it.
//!
//! # Later boots change nothing
//! A reboot must not undo what a test has configured. A fork keeps the instance ID of the VM that it came from, so
//! cloud-init does not configure it again either. `identity` changes only the values that must differ in a fork.

mod additions;
mod agent;
mod commands;
mod identity;
pub(crate) mod lean;
mod modules;

use std::io::{Cursor, Write};
use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::{Value, json};

use self::additions::SeedAdditions;
pub(crate) use self::additions::modules_for_user_data;
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::seed::USER_DATA;
use crate::model::address;
use crate::model::nic::PlacedNic;
use crate::model::saved::Mount;
use crate::model::user_data::UserData;
use crate::ssh::keys::KeyKind;
use crate::store::whole::write_atomic;

const VOLUME_BYTES: usize = 1 << 20;
/// The label that cloud-init looks for, in upper or lower case.
const VOLUME_LABEL: [u8; 11] = *b"CIDATA     ";

// The modules for cloud-init's three stages. Every version since 20.4 knows all of them. An unknown name would cause a
// warning, and cloud-init would report a degraded state.
const INIT_MODULES: &[&str] = &[
    "write_files",
    "growpart",
    "resizefs",
    "mounts",
    "set_hostname",
    "update_hostname",
    "update_etc_hosts",
    "users_groups",
    "ssh",
    // Our boot commands mount the fixtures. They come last, because a fixture may be inside the user's home directory,
    // but they still run before anyone can log in.
    "bootcmd",
];
const CONFIG_MODULES: &[&str] = &["apt_configure", "runcmd"];
const FINAL_MODULES: &[&str] = &[
    "package_update_upgrade_install",
    "scripts_vendor",
    "scripts_per_once",
    "scripts_per_boot",
    "scripts_per_instance",
    "scripts_user",
    "final_message",
];

/// Where a guest's disk comes from, which decides whether cloud-init configures it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuestOrigin {
    /// A fresh image, which cloud-init configures.
    Image,
    /// A snapshot whose instance ID the guest keeps, so cloud-init treats it as already configured.
    Fork,
    /// A snapshot of a guest that an earlier release configured, and that therefore lacks the systemd unit from
    /// `identity`. Only cloud-init can change its identity at a boot, so it is configured again as a new instance.
    ForkAsNewInstance {
        /// Whether the fork boots instead of being restored, so that no snapshot helper has changed its machine ID.
        boots_from_disk: bool,
    },
}

/// The settings that go into one guest's seed.
#[derive(Debug, Clone)]
pub(crate) struct SeedSpec<'a> {
    /// A new ID makes cloud-init configure the guest again.
    pub instance_id: &'a str,
    pub hostname: &'a str,
    pub user: &'a str,
    /// fleetbox's login key, as a line for `authorized_keys`.
    pub authorized_key: &'a str,
    /// The guest's private host key, in OpenSSH's PEM form.
    pub host_key_private_openssh: &'a str,
    /// The public host key, on one line.
    pub host_key_public: &'a str,
    /// The MAC address of the main NIC.
    pub mac: &'a str,
    pub address: Ipv4Addr,
    /// The MTU of the main NIC, if it differs from the default.
    pub mtu: Option<u32>,
    /// The extra NICs.
    pub nics: Vec<PlacedNic>,
    /// The MAC address of the NIC through which a macOS host reaches the guest, if there is one.
    pub host_mac: Option<&'a str>,
    /// The host directories to mount, in order.
    pub mounts: Vec<Mount>,
    /// Additional CA certificates for the guest to trust, in PEM form.
    pub ca_certificates: &'a [String],
    /// The URL of the proxy that the guest's programs use.
    pub proxy: Option<&'a str>,
    /// The caller's own cloud-init settings.
    pub user_data: UserData,
    pub origin: GuestOrigin,
    /// The value for `/etc/machine-id`, or `None` to let the guest choose.
    pub machine_id: Option<&'a str>,
    /// Whether the host name is a label that the user gave the VM. The guest then resolves that name to its cluster
    /// address rather than to loopback, so that other members can reach a service that listens on it.
    pub is_labelled: bool,
    pub has_agent: bool,
}

impl SeedSpec<'_> {
    /// Whether cloud-init treats the guest as new, although it has already applied the caller's user data.
    fn is_fork_as_new_instance(&self) -> bool {
        matches!(self.origin, GuestOrigin::ForkAsNewInstance { .. })
    }
}

/// Renders cloud-init's files, as pairs of name and content. cloud-init expects YAML, but JSON is valid YAML and
/// needs no manual escaping.
pub(crate) fn render(spec: &SeedSpec<'_>) -> Vec<(&'static str, String)> {
    let meta_data = json!({
        "instance-id": spec.instance_id,
        "local-hostname": spec.hostname,
    });
    let additions = SeedAdditions::new(own_cloud_config(spec), spec);
    let mut files = vec![
        ("meta-data", format!("{meta_data:#}\n")),
        (USER_DATA, additions.user_data()),
        ("network-config", format!("{:#}\n", network_config(spec))),
    ];
    if let Some(vendor_data) = additions.vendor_data() {
        files.push(("vendor-data", vendor_data));
    }
    files
}

/// Warns about keys in the caller's user data that will have no effect.
pub(crate) fn warnings(spec: &SeedSpec<'_>) -> Vec<String> {
    SeedAdditions::new(own_cloud_config(spec), spec).warnings()
}

/// Builds fleetbox's own cloud-config, before it is adapted to the caller's user data.
fn own_cloud_config(spec: &SeedSpec<'_>) -> Value {
    let mut init_modules: Vec<Value> = INIT_MODULES.iter().copied().map(module_entry).collect();
    if !spec.ca_certificates.is_empty() {
        // The shortened list lacks the module that reads the `ca_certs` key, which is set below.
        init_modules.insert(1, "ca_certs".into());
    }

    let key_kind = KeyKind::of(spec.host_key_public).name();
    let mut config = json!({
        "hostname": spec.hostname,
        "fqdn": format!("{}.{}", spec.hostname, address::DOMAIN),
        // Red Hat and its derivatives would otherwise use the FQDN as the host name.
        "prefer_fqdn_over_hostname": false,
        // cloud-init adds the guest's own name to /etc/hosts and leaves the rest of the file alone.
        "manage_etc_hosts": "localhost",
        "users": [{
            "name": spec.user,
            "gecos": spec.user,
            "shell": "/bin/bash",
            "sudo": "ALL=(ALL) NOPASSWD:ALL",
            "lock_passwd": true,
            "ssh_authorized_keys": [spec.authorized_key],
        }],
        // Replace the image's host keys with the one that fleetbox has generated and pinned.
        "ssh_deletekeys": true,
        "ssh_genkeytypes": [key_kind],
        "ssh_keys": {
            format!("{key_kind}_private"): spec.host_key_private_openssh,
            format!("{key_kind}_public"): spec.host_key_public,
        },
        "bootcmd": commands::bootcmd(spec),
        "cloud_init_modules": init_modules,
        "cloud_config_modules": CONFIG_MODULES,
        "cloud_final_modules": FINAL_MODULES,
    });

    if spec.origin == GuestOrigin::Fork {
        // cloud-init remembers the original VM's host name. It would take the fork's name for a change, and overwrite
        // any name that a test has set.
        config["preserve_hostname"] = true.into();
    }
    if !spec.ca_certificates.is_empty() {
        config["ca_certs"] = json!({ "trusted": spec.ca_certificates });
    }
    if let Some(url) = spec.proxy {
        config["apt"] = json!({ "http_proxy": url, "https_proxy": url });
        config["write_files"] = proxy_files(url, spec.address);
    }
    config
}

/// Turns a module name into an entry for one of cloud-init's module lists.
fn module_entry(name: &str) -> Value {
    // By default, this module would rewrite /etc/hosts at every boot.
    if name == "update_etc_hosts" { json!([name, "once-per-instance"]) } else { name.into() }
}

/// Returns `write_files` entries that set the proxy variables for all commands. Traffic within the cluster bypasses the
/// proxy.
fn proxy_files(url: &str, own_address: Ipv4Addr) -> Value {
    let subnet4 = format!("{own_address}/{}", address::PREFIX_LENGTH);
    let subnet6 = format!("{}/{}", address::in_ipv6(own_address), address::PREFIX_LENGTH6);
    let no_proxy = format!("localhost,127.0.0.1,{subnet4},{subnet6},.{}", address::DOMAIN);

    let mut assignments = Vec::new();
    let mut names = Vec::new();
    for (name, value) in [("http_proxy", url), ("https_proxy", url), ("no_proxy", &no_proxy)] {
        for spelling in [name.to_owned(), name.to_uppercase()] {
            assignments.push(format!("{spelling}={value}\n"));
            names.push(spelling);
        }
    }
    let environment = assignments.concat();
    // sudo drops all variables that it is not told to keep.
    let sudoers = format!("Defaults env_keep += \"{}\"\n", names.join(" "));
    json!([
        { "path": "/etc/environment", "content": environment, "append": true },
        { "path": "/etc/sudoers.d/fleetbox-proxy", "content": sudoers, "permissions": "0440" },
    ])
}

/// Builds the `network-config` file, in cloud-init's version 2 format.
fn network_config(spec: &SeedSpec<'_>) -> Value {
    let mut primary = ethernet(spec.mac, Some(spec.address), spec.mtu);
    // The default routes are spelled out. Older cloud-init versions do not understand `to: default`, and newer ones
    // report a degraded state for the deprecated `gateway6`.
    primary["routes"] = json!([
        { "to": "0.0.0.0/0", "via": address::GATEWAY },
        { "to": "::/0", "via": address::GATEWAY6 },
    ]);
    // Both protocols need a name server. Newer versions would otherwise write an empty list, which ifupdown rejects.
    primary["nameservers"] = json!({
        "addresses": [address::GATEWAY.to_string(), address::GATEWAY6.to_string()],
        "search": [address::DOMAIN],
    });
    let mut ethernets = json!({ "primary": primary });

    for (number, nic) in (1..).zip(&spec.nics) {
        let mut extra = ethernet(&nic.mac, nic.address, nic.mtu);
        // A test may reconfigure an extra NIC as it likes, so the boot must not wait for it.
        extra["optional"] = json!(true);
        ethernets[format!("nic{number}")] = extra;
    }

    if let Some(mac) = spec.host_mac {
        // macOS assigns this NIC's address by DHCP. DNS and all other traffic still use the cluster's gateway.
        ethernets["host"] = json!({
            "match": { "macaddress": mac },
            "dhcp4": true,
            "dhcp-identifier": "mac",
            "dhcp4-overrides": { "use-routes": false, "use-dns": false },
            "accept-ra": false,
        });
    }
    json!({ "version": 2, "ethernets": ethernets })
}

/// Configures a NIC statically, with `ipv4` and the corresponding IPv6 address.
fn ethernet(mac: &str, ipv4: Option<Ipv4Addr>, mtu: Option<u32>) -> Value {
    let mut interface = json!({
        "match": { "macaddress": mac.to_ascii_lowercase() },
        "dhcp4": false,
        "dhcp6": false,
        "accept-ra": false,
    });
    if let Some(ipv4) = ipv4 {
        interface["addresses"] = json!([
            format!("{ipv4}/{}", address::PREFIX_LENGTH),
            format!("{}/{}", address::in_ipv6(ipv4), address::PREFIX_LENGTH6),
        ]);
    }
    if let Some(mtu) = mtu {
        interface["mtu"] = json!(mtu);
    }
    interface
}

/// Writes the seed to `path` atomically. It contains a private key, so only its owner can read it.
pub(crate) fn write(path: &Path, spec: &SeedSpec<'_>) -> Result<()> {
    // A hardened guest may be unable to mount FAT, so it searches the raw drive for this script. As the first file of a
    // new volume, the script is stored contiguously and near the start.
    let mut files = vec![("fleetbox.sh", identity::script_of_full_boot(spec))];
    files.extend(render(spec));
    let volume = fat_volume(&files).map_err(|e| {
        Error::new(ErrorKind::Internal, format!("cannot create the seed {}", path.display()))
            .source(e)
    })?;
    write_atomic(path, &volume)
}

/// Builds a FAT file system in memory that contains these files.
fn fat_volume(files: &[(&str, String)]) -> std::io::Result<Vec<u8>> {
    let mut disk = Cursor::new(vec![0; VOLUME_BYTES]);
    let options = fatfs::FormatVolumeOptions::new().volume_label(VOLUME_LABEL);
    fatfs::format_volume(&mut disk, options)?;

    let volume = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
    for (name, text) in files {
        let mut file = volume.root_dir().create_file(name)?;
        file.write_all(text.as_bytes())?;
        file.flush()?;
    }
    volume.unmount()?;
    Ok(disk.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::seed::{host_key_private_openssh, read_user_data};
    use std::io::Read;
    use std::os::unix::fs::PermissionsExt;

    pub(super) fn spec() -> SeedSpec<'static> {
        SeedSpec {
            instance_id: "web-1",
            hostname: "web",
            user: "fleetbox",
            authorized_key: "ssh-ed25519 AAAA it's: \"odd\" #key",
            host_key_private_openssh: "-----BEGIN OPENSSH PRIVATE KEY-----\nabc\n-----END\n",
            host_key_public: "ssh-ed25519 BBBB",
            mac: "52:54:00:AB:CD:01",
            address: Ipv4Addr::new(10, 0, 2, 15),
            mtu: None,
            nics: Vec::new(),
            host_mac: None,
            mounts: Vec::new(),
            ca_certificates: &[],
            proxy: None,
            user_data: UserData::default(),
            origin: GuestOrigin::Image,
            machine_id: None,
            is_labelled: false,
            has_agent: true,
        }
    }

    #[test]
    fn fixtures_are_mounted_and_keys_flushed_when_the_user_has_a_home() {
        let data = own_cloud_config(&spec());
        assert_eq!(data["cloud_init_modules"].as_array().unwrap().last().unwrap(), "bootcmd");
        let rest = data["bootcmd"].as_array().unwrap().clone();
        assert_eq!(rest[rest.len() - 2..], [json!(["sync"]), json!("fi")]);
        let mount = Mount { serial: "fleetbox-0".into(), path: "/srv/it's \"odd\"\n".into() };
        let data = own_cloud_config(&SeedSpec { mounts: vec![mount.clone()], ..spec() });
        let words = data["bootcmd"][0].as_array().unwrap();
        assert_eq!(words[words.len() - 2..], [mount.serial, mount.path]);
        assert_eq!(data["bootcmd"].as_array().unwrap()[1..], rest);
    }

    #[test]
    fn a_nic_with_an_mtu_gets_a_naming_policy() {
        let has_policy = |mtu| {
            own_cloud_config(&SeedSpec { mtu, ..spec() })["bootcmd"]
                .to_string()
                .contains("NamePolicy")
        };
        assert!(has_policy(Some(1400)) && !has_policy(None));
    }

    #[test]
    fn certificates_and_a_proxy_reach_the_modules_that_use_them() {
        let plain = own_cloud_config(&spec());
        assert!(!plain["cloud_init_modules"].as_array().unwrap().contains(&json!("ca_certs")));
        assert_eq!((&plain["apt"], &plain["write_files"]), (&json!(null), &json!(null)));
        let own = ["PEM".to_owned()];
        let url = "http://proxy:3128";
        let data =
            own_cloud_config(&SeedSpec { ca_certificates: &own, proxy: Some(url), ..spec() });
        assert!(data["cloud_init_modules"].as_array().unwrap().contains(&json!("ca_certs")));
        assert_eq!(data["ca_certs"]["trusted"], json!(own));
        assert_eq!(data["apt"]["http_proxy"], url);
        let environment = data["write_files"][0]["content"].as_str().unwrap();
        assert!(environment.contains("HTTPS_PROXY=http://proxy:3128\n"), "{environment}");
        assert!(environment.contains(
            "no_proxy=localhost,127.0.0.1,10.0.2.15/24,fdc5:2eca:8db9::15/64,.fleetbox.internal\n"
        ));
    }

    #[test]
    fn the_largest_bundle_of_certificates_fits_a_command_line() {
        let own = [format!("{}\n", "A".repeat(63)).repeat(crate::model::spec::CA_BYTES_MAX / 64)];
        let data = own_cloud_config(&SeedSpec { ca_certificates: &own, ..spec() });
        for command in data["bootcmd"].as_array().unwrap().iter().filter_map(Value::as_array) {
            let words = command.iter().map(|word| word.as_str().unwrap());
            assert!(std::process::Command::new("true").args(words).status().unwrap().success());
        }
    }

    #[test]
    fn what_was_given_reads_back_whatever_its_characters() {
        let spec = spec();
        let [(_, meta), (_, user), (_, network)] = render(&spec).try_into().unwrap();
        let text = user.strip_prefix("#cloud-config\n").unwrap();
        let user: Value = serde_json::from_str(text).unwrap();
        assert_eq!(user["users"][0]["ssh_authorized_keys"][0], spec.authorized_key);
        assert_eq!(user["ssh_keys"]["ed25519_private"], spec.host_key_private_openssh);
        assert_eq!(user["fqdn"], "web.fleetbox.internal");
        let network: Value = serde_json::from_str(&network).unwrap();
        let primary = &network["ethernets"]["primary"];
        assert_eq!(primary["match"]["macaddress"], "52:54:00:ab:cd:01");
        assert_eq!(primary["addresses"], json!(["10.0.2.15/24", "fdc5:2eca:8db9::15/64"]));
        let meta: Value = serde_json::from_str(&meta).unwrap();
        assert_eq!(meta["instance-id"], "web-1");
    }

    #[test]
    fn the_volume_has_its_label_and_files_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seed.img");
        write(&path, &spec()).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let file = std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let volume = fatfs::FileSystem::new(file, fatfs::FsOptions::new()).unwrap();
        assert_eq!(volume.volume_label_as_bytes(), b"CIDATA");
        let mut text = String::new();
        volume.root_dir().open_file("user-data").unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, render(&spec())[1].1);
        assert!(volume.root_dir().open_file("network-config").is_ok());
        assert!(volume.root_dir().open_file("meta-data").is_ok());
        assert_eq!(host_key_private_openssh(&path).unwrap(), spec().host_key_private_openssh);
    }

    #[test]
    fn the_callers_data_gets_its_modules_once() {
        let dir = tempfile::tempdir().unwrap();
        let parts = vec!["#cloud-config\nntp: {enabled: true}\nchpasswd: {}\n".to_owned()];
        let added = UserData { parts, timezone: Some("UTC".into()), ..UserData::default() };
        let modules = |origin| {
            let path = dir.path().join("seed.img");
            write(&path, &SeedSpec { user_data: added.clone(), origin, ..spec() }).unwrap();
            read_user_data(&path).unwrap()["cloud_config_modules"].clone()
        };
        let all = json!(["apt_configure", "set_passwords", "ntp", "timezone", "runcmd"]);
        assert_eq!(modules(GuestOrigin::Image), all);
        // In the same instance, cloud-init knows which of them it has run.
        assert_eq!(modules(GuestOrigin::Fork), all);
        let new_instance = GuestOrigin::ForkAsNewInstance { boots_from_disk: false };
        assert_eq!(modules(new_instance), json!(["apt_configure"]));
    }

    #[test]
    fn the_same_guest_gets_the_same_bytes() {
        assert_eq!(fat_volume(&render(&spec())).unwrap(), fat_volume(&render(&spec())).unwrap());
    }
}
