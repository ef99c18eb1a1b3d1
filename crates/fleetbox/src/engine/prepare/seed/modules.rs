//! Maps cloud-config keys to the cloud-init modules that read them, following cloud-init's "Module reference".
//!
//! cloud-init runs its modules in three stages, each with its own module list. To speed up the first boot, a seed lists
//! only the modules that it needs. If the caller's user data has a key for any other module, `add` puts that module
//! back. The same tables show which keys no module reads.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::additions::ensure_list;

// The cloud-config keys of the three stages' module lists.
pub(super) const INIT: &str = "cloud_init_modules";
pub(super) const CONFIG: &str = "cloud_config_modules";
pub(super) const FINAL: &str = "cloud_final_modules";

/// A module's name, and the cloud-config keys that it reads.
type ModuleKeys = (&'static str, &'static [&'static str]);

/// Modules that a seed normally leaves out, and the position at which they run if they are needed.
struct OptionalModules {
    stage: &'static str,
    /// The module that they precede, or `None` for the end of the stage.
    before: Option<&'static str>,
    modules: &'static [ModuleKeys],
}

const LEFT_OUT: &[OptionalModules] = &[
    OptionalModules {
        stage: INIT,
        before: Some("mounts"),
        modules: &[
            ("seed_random", &["random_seed"]),
            ("disk_setup", &["disk_setup", "fs_setup", "device_aliases"]),
            ("resolv_conf", &["resolv_conf", "manage_resolv_conf"]),
            ("ca_certs", &["ca_certs"]),
            ("rsyslog", &["rsyslog"]),
        ],
    },
    OptionalModules {
        stage: CONFIG,
        before: Some("runcmd"),
        modules: &[
            ("wireguard", &["wireguard"]),
            ("snap", &["snap"]),
            ("ubuntu_autoinstall", &["autoinstall"]),
            ("ssh_import_id", &["ssh_import_id"]),
            ("keyboard", &["keyboard"]),
            ("locale", &["locale", "locale_configfile"]),
            ("set_passwords", &["password", "chpasswd", "ssh_pwauth"]),
            ("grub_dpkg", &["grub_dpkg"]),
            ("apt_pipelining", &["apt_pipelining"]),
            ("apk_configure", &["apk_repos"]),
            ("rh_subscription", &["rh_subscription"]),
            ("spacewalk", &["spacewalk"]),
            ("yum_add_repo", &["yum_repos", "yum_repo_dir"]),
            ("zypper_add_repo", &["zypper"]),
            ("ubuntu_pro", &["ubuntu_pro"]),
            ("ubuntu_advantage", &["ubuntu_advantage"]),
            ("ntp", &["ntp"]),
            ("timezone", &["timezone"]),
            ("raspberry_pi", &["rpi"]),
            ("disable_ec2_metadata", &["disable_ec2_metadata"]),
        ],
    },
    OptionalModules { stage: CONFIG, before: None, modules: &[("byobu", &["byobu_by_default"])] },
    OptionalModules {
        stage: FINAL,
        before: Some("scripts_vendor"),
        modules: &[
            ("fan", &["fan"]),
            ("landscape", &["landscape"]),
            ("lxd", &["lxd"]),
            ("ubuntu_drivers", &["drivers"]),
            ("write_files_deferred", &["write_files_deferred"]),
            ("puppet", &["puppet"]),
            ("chef", &["chef"]),
            ("ansible", &["ansible"]),
            ("mcollective", &["mcollective"]),
            ("salt_minion", &["salt_minion"]),
        ],
    },
    OptionalModules {
        stage: FINAL,
        before: Some("final_message"),
        modules: &[
            ("ssh_authkey_fingerprints", &["no_ssh_fingerprints", "authkey_hash"]),
            ("keys_to_console", &["ssh", "ssh_key_console_blacklist", "ssh_fp_console_blacklist"]),
            ("install_hotplug", &["updates"]),
            ("phone_home", &["phone_home"]),
        ],
    },
    OptionalModules {
        stage: FINAL,
        before: None,
        modules: &[("power_state_change", &["power_state"])],
    },
];

/// The modules that every seed lists.
const ALWAYS_LISTED: &[ModuleKeys] = &[
    ("write_files", &["write_files"]),
    ("growpart", &["growpart"]),
    ("resizefs", &["resize_rootfs"]),
    ("mounts", &["mounts", "mount_default_fields", "swap"]),
    (
        "set_hostname",
        &[
            "hostname",
            "fqdn",
            "preserve_hostname",
            "prefer_fqdn_over_hostname",
            "create_hostname_file",
        ],
    ),
    ("update_etc_hosts", &["manage_etc_hosts"]),
    ("users_groups", &["users", "user", "groups"]),
    ("bootcmd", &["bootcmd"]),
    ("runcmd", &["runcmd"]),
    ("apt_configure", &["apt"]),
    ("final_message", &["final_message"]),
    (
        "ssh",
        &[
            "ssh_keys",
            "ssh_authorized_keys",
            "ssh_deletekeys",
            "ssh_genkeytypes",
            "disable_root",
            "disable_root_opts",
            "allow_public_ssh_keys",
            "ssh_quiet_keygen",
            "ssh_publish_hostkeys",
        ],
    ),
    (
        "package_update_upgrade_install",
        &[
            "packages",
            "package_update",
            "package_upgrade",
            "package_reboot_if_required",
            "apt_update",
            "apt_upgrade",
            "apt_reboot_if_required",
        ],
    ),
    ("scripts_vendor", &["vendor_data"]),
    // cloud-init reads these keys itself, not through a module.
    (
        "-",
        &[
            "cloud_init_modules",
            "cloud_config_modules",
            "cloud_final_modules",
            "launch_index",
            "merge_how",
            "merge_type",
            "system_info",
            "output",
            "reporting",
            "unverified_modules",
            "version",
        ],
    ),
];

fn all_modules() -> impl Iterator<Item = &'static ModuleKeys> {
    LEFT_OUT.iter().flat_map(|group| group.modules).chain(ALWAYS_LISTED)
}

/// Lists the modules that read any of these keys.
pub(super) fn for_keys(used_keys: &BTreeSet<String>) -> Vec<&'static str> {
    let mut needed = Vec::new();
    for &(module, keys) in all_modules() {
        if is_any_used(keys, used_keys) {
            needed.push(module);
        }
    }
    needed
}

/// Lists every key that cloud-init or one of its modules reads.
pub(super) fn known_keys() -> BTreeSet<&'static str> {
    all_modules().flat_map(|&(_, keys)| keys).copied().collect()
}

/// Inserts the left-out modules that read any of these keys into the module lists of `config`.
pub(super) fn add(config: &mut Value, used_keys: &BTreeSet<String>) {
    for group in LEFT_OUT {
        let listed = ensure_list(config, group.stage);
        for &(module, keys) in group.modules {
            // fleetbox may have listed the module for a setting of its own, as it does with `ca_certs`.
            if !is_any_used(keys, used_keys) || position(listed, module).is_some() {
                continue;
            }
            // The list is the order of execution. For example, `disk_setup` must create a file system before `mounts`
            // uses it, and the time zone must be set before the caller's commands run.
            let index = group.before.and_then(|next| position(listed, next));
            let index = index.unwrap_or(listed.len());
            listed.insert(index, json!(module));
        }
    }
}

fn is_any_used(keys: &[&str], used_keys: &BTreeSet<String>) -> bool {
    keys.iter().any(|key| used_keys.contains(*key))
}

fn position(listed: &[Value], module: &str) -> Option<usize> {
    listed.iter().position(|entry| entry == module)
}
