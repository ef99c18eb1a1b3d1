//! Owns the seed: the `NoCloud` volume that tells a stock guest its name, user, keys and address.
//! It must not depend on the distribution: one seed serves all.
//!
//! # What a first boot does not do
//! With emulation Python is slow, and most of a first boot is cloud-init importing modules that find nothing to do. So
//! the seed
//! names the modules to run: those that this seed needs, those that run scripts of a user or an image, and
//! `apt_configure`, without which some images have no package sources. It leaves out modules that only act on
//! settings which this seed does not make (ntp, timezone, keyboard, locale, `disk_setup`, `ca_certs`, rsyslog,
//! snap, lxd, puppet, chef, …), `grub_dpkg`, because the guest's boot loader is not used, and the two modules
//! that print key fingerprints to the console. A module comes back if the caller's user data needs it.
//!
//! Every cloud-init from 20.4 on knows all these modules. An unknown name would cause a warning and a degraded state.
//!
//! # What a later boot does not do
//! It changes nothing that a test may have configured. A fork has the instance ID of the VM that it was made from, so
//! cloud-init does not configure it again. `identity` gives it what must differ.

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
pub(crate) use self::additions::called_modules;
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
    // Fixtures are mounted when the user has a home, which a fixture may be in, and before anyone can log in.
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

/// What a guest's disk has been through before it first boots with its seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuestOrigin {
    /// It is an image, which cloud-init configures.
    Image,
    /// It comes from a snapshot of the same instance, so it is configured already.
    Fork,
    /// It comes from a snapshot that lacks the `identity` unit, because an earlier release has configured the guest. Only
    /// cloud-init can give it an identity at a boot, and does so by configuring it again as a new instance.
    ForkAsNewInstance {
        /// Whether it boots without having been restored, so that no helper has changed its machine-id.
        boots_from_disk: bool,
    },
}

/// The content of one guest's seed.
#[derive(Debug, Clone)]
pub(crate) struct SeedSpec<'a> {
    /// A new id makes cloud-init configure the guest again.
    pub instance_id: &'a str,
    pub hostname: &'a str,
    pub user: &'a str,
    /// One line in the form of `authorized_keys`.
    pub authorized_key: &'a str,
    /// The guest's private host key, in OpenSSH's PEM form.
    pub host_key_private_openssh: &'a str,
    /// The public half of the host key, in one line.
    pub host_key_public: &'a str,
    /// The MAC address of the guest's first interface.
    pub mac: &'a str,
    pub address: Ipv4Addr,
    /// The MTU of the guest's first interface, if it is not the usual one.
    pub mtu: Option<u32>,
    /// The guest's extra interfaces.
    pub nics: Vec<PlacedNic>,
    /// The MAC address of the interface by which a Mac reaches the guest, if it has one.
    pub host_mac: Option<&'a str>,
    /// The mounts, in the order in which they are made.
    pub mounts: Vec<Mount>,
    /// Certificates in PEM form that the guest trusts, too.
    pub ca_certificates: &'a [String],
    /// The URL of the proxy that the guest's programs use.
    pub proxy: Option<&'a str>,
    /// What the caller adds.
    pub user_data: UserData,
    pub origin: GuestOrigin,
    /// The guest's machine-id, unless it chooses one itself.
    pub machine_id: Option<&'a str>,
    /// Whether the host name is a label. A service that listens at it must be reached by the other members.
    pub is_labelled: bool,
    pub has_agent: bool,
}

impl SeedSpec<'_> {
    /// Whether cloud-init takes the guest for a new one, although it has already applied the caller's user data.
    fn is_fork_as_new_instance(&self) -> bool {
        matches!(self.origin, GuestOrigin::ForkAsNewInstance { .. })
    }
}

/// Renders the files for a guest, each with its name. JSON is also YAML, and needs no escaping by hand.
pub(crate) fn render(spec: &SeedSpec<'_>) -> Vec<(&'static str, String)> {
    let meta_data = json!({
        "instance-id": spec.instance_id,
        "local-hostname": spec.hostname,
    });
    let added = SeedAdditions::new(own_cloud_config(spec), spec);
    let mut files = vec![
        ("meta-data", format!("{meta_data:#}\n")),
        (USER_DATA, added.user_data()),
        ("network-config", format!("{:#}\n", network_config(spec))),
    ];
    files.extend(added.vendor_data().map(|text| ("vendor-data", text)));
    files
}

/// What the caller must know about keys that will not count.
pub(crate) fn warnings(spec: &SeedSpec<'_>) -> Vec<String> {
    SeedAdditions::new(own_cloud_config(spec), spec).warnings()
}

fn own_cloud_config(spec: &SeedSpec<'_>) -> Value {
    let mut modules: Vec<Value> = INIT_MODULES.iter().copied().map(module_entry).collect();
    if !spec.ca_certificates.is_empty() {
        modules.insert(1, "ca_certs".into());
    }
    let kind = KeyKind::of(spec.host_key_public).name();
    let mut data = json!({
        "hostname": spec.hostname,
        "fqdn": format!("{}.{}", spec.hostname, address::DOMAIN),
        // Red Hat's family would take the FQDN as the host name.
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
        "ssh_deletekeys": true,
        "ssh_genkeytypes": [kind],
        "ssh_keys": {
            format!("{kind}_private"): spec.host_key_private_openssh,
            format!("{kind}_public"): spec.host_key_public,
        },
        "bootcmd": commands::bootcmd(spec),
        "cloud_init_modules": modules,
        "cloud_config_modules": CONFIG_MODULES,
        "cloud_final_modules": FINAL_MODULES,
    });
    if spec.origin == GuestOrigin::Fork {
        // cloud-init remembers the original's name. It would take this one for a change, and overwrite a test's name.
        data["preserve_hostname"] = true.into();
    }
    if !spec.ca_certificates.is_empty() {
        data["ca_certs"] = json!({ "trusted": spec.ca_certificates });
    }
    if let Some(url) = spec.proxy {
        data["apt"] = json!({ "http_proxy": url, "https_proxy": url });
        data["write_files"] = proxy_files(url, spec.address);
    }
    data
}

/// A module as an entry of one of cloud-init's lists.
fn module_entry(name: &str) -> Value {
    // By default this one rewrites /etc/hosts at every boot.
    if name == "update_etc_hosts" { json!([name, "once-per-instance"]) } else { name.into() }
}

/// The files that give commands the proxy's variables. sudo keeps only variables that it is told to keep.
fn proxy_files(url: &str, address: Ipv4Addr) -> Value {
    let members = format!("{address}/{}", address::PREFIX_LENGTH);
    let members6 = format!("{}/{}", address::in_ipv6(address), address::PREFIX_LENGTH6);
    let direct = format!("localhost,127.0.0.1,{members},{members6},.{}", address::DOMAIN);
    let (mut variables, mut names) = (String::new(), Vec::new());
    for (name, value) in [("http_proxy", url), ("https_proxy", url), ("no_proxy", &direct)] {
        for name in [name.to_owned(), name.to_uppercase()] {
            variables.extend([&name, "=", value, "\n"]);
            names.push(name);
        }
    }
    let kept = format!("Defaults env_keep += \"{}\"\n", names.join(" "));
    json!([
        { "path": "/etc/environment", "content": variables, "append": true },
        { "path": "/etc/sudoers.d/fleetbox-proxy", "content": kept, "permissions": "0440" },
    ])
}

fn network_config(spec: &SeedSpec<'_>) -> Value {
    let mut ethernets = json!({ "primary": ethernet(spec.mac, Some(spec.address), spec.mtu) });
    let primary = &mut ethernets["primary"];
    // Older versions of cloud-init do not know "default" here. Newer ones deprecate `gateway6`, which degrades their state.
    primary["routes"] = json!([
        { "to": "0.0.0.0/0", "via": address::GATEWAY },
        { "to": "::/0", "via": address::GATEWAY6 },
    ]);
    // Newer ones write an empty list for a protocol without name servers, which ifupdown refuses.
    primary["nameservers"] = json!({
        "addresses": [address::GATEWAY.to_string(), address::GATEWAY6.to_string()],
        "search": [address::DOMAIN],
    });
    for (place, nic) in (1..).zip(&spec.nics) {
        let further = &mut ethernets[format!("nic{place}")];
        *further = ethernet(&nic.mac, nic.address, nic.mtu);
        // No boot waits for an interface that a test may use in its own way.
        further["optional"] = json!(true);
    }
    if let Some(mac) = spec.host_mac {
        // The Mac gives it an address. Names and other networks are still reached through the cluster's gateway.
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

/// An interface with that address in both protocols.
fn ethernet(mac: &str, address: Option<Ipv4Addr>, mtu: Option<u32>) -> Value {
    let mut interface = json!({
        "match": { "macaddress": mac.to_ascii_lowercase() },
        "dhcp4": false,
        "dhcp6": false,
        "accept-ra": false,
    });
    if let Some(address) = address {
        interface["addresses"] = json!([
            format!("{address}/{}", address::PREFIX_LENGTH),
            format!("{}/{}", address::in_ipv6(address), address::PREFIX_LENGTH6),
        ]);
    }
    if let Some(mtu) = mtu {
        interface["mtu"] = json!(mtu);
    }
    interface
}

/// Writes the volume at `path`, as a whole or not at all. Only its owner can read it, because it has a private key.
pub(crate) fn write(path: &Path, spec: &SeedSpec<'_>) -> Result<()> {
    // The guest searches the bare drive for the script. The first file of a new volume is in one piece, and found soonest.
    let mut files = vec![("fleetbox.sh", identity::script_of_full_boot(spec))];
    files.extend(render(spec));
    let volume = fat_volume(&files).map_err(|e| {
        Error::new(ErrorKind::Internal, format!("cannot create the seed {}", path.display()))
            .source(e)
    })?;
    write_atomic(path, &volume)
}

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
        let (own, url) = (["PEM".to_owned()], "http://proxy:3128");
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
