//! Owns which key of a cloud-config calls for which module of cloud-init (its "Module reference").

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::additions::ensure_list;

pub(super) const INIT: &str = "cloud_init_modules";
pub(super) const CONFIG: &str = "cloud_config_modules";
pub(super) const FINAL: &str = "cloud_final_modules";

/// Modules that a seed leaves out: their list, the module that they come before, and each with the keys that call for it.
/// A module without further words has its own name as its key.
const LEFT_OUT: [(&str, &str, &str); 7] = [
    (INIT, "mounts", "seed_random random_seed, disk_setup disk_setup fs_setup device_aliases"),
    (INIT, "mounts", "resolv_conf resolv_conf manage_resolv_conf, ca_certs, rsyslog"),
    (
        CONFIG,
        "runcmd",
        "wireguard, snap, ubuntu_autoinstall autoinstall, ssh_import_id, keyboard, locale locale locale_configfile, \
         set_passwords password chpasswd ssh_pwauth, grub_dpkg, apt_pipelining, apk_configure apk_repos, rh_subscription, \
         spacewalk, yum_add_repo yum_repos yum_repo_dir, zypper_add_repo zypper, ubuntu_pro, ubuntu_advantage, ntp, timezone, \
         raspberry_pi rpi, disable_ec2_metadata",
    ),
    (CONFIG, "", "byobu byobu_by_default"),
    (
        FINAL,
        "scripts_vendor",
        "fan, landscape, lxd, ubuntu_drivers drivers, write_files_deferred, puppet, chef, ansible, mcollective, salt_minion",
    ),
    (
        FINAL,
        "final_message",
        "ssh_authkey_fingerprints no_ssh_fingerprints authkey_hash, \
         keys_to_console ssh ssh_key_console_blacklist ssh_fp_console_blacklist, install_hotplug updates, phone_home",
    ),
    (FINAL, "", "power_state_change power_state"),
];
/// The modules of every seed, in the same form. The last keys are for cloud-init itself.
const ALWAYS_LISTED: &str = "write_files, growpart, resizefs resize_rootfs, mounts mounts mount_default_fields swap, \
    set_hostname hostname fqdn preserve_hostname prefer_fqdn_over_hostname create_hostname_file, \
    update_etc_hosts manage_etc_hosts, users_groups users user groups, bootcmd, runcmd, apt_configure apt, final_message, \
    ssh ssh_keys ssh_authorized_keys ssh_deletekeys ssh_genkeytypes disable_root disable_root_opts allow_public_ssh_keys \
    ssh_quiet_keygen ssh_publish_hostkeys, \
    package_update_upgrade_install packages package_update package_upgrade package_reboot_if_required apt_update apt_upgrade \
    apt_reboot_if_required, scripts_vendor vendor_data, \
    - cloud_init_modules cloud_config_modules cloud_final_modules launch_index merge_how merge_type system_info output \
    reporting unverified_modules version";

fn parse_table(
    table: &'static str,
) -> impl Iterator<Item = (&'static str, std::str::Split<'static, char>)> {
    let rows = table.split(", ").map(|row| row.split_once(' ').unwrap_or((row, row)));
    rows.map(|(module, keys)| (module, keys.split(' ')))
}

fn tables() -> impl Iterator<Item = &'static str> {
    LEFT_OUT.into_iter().map(|(.., table)| table).chain([ALWAYS_LISTED])
}

fn modules_in_table(
    table: &'static str,
    keys: &BTreeSet<String>,
) -> impl Iterator<Item = &'static str> {
    parse_table(table)
        .filter_map(|(module, mut own)| own.any(|key| keys.contains(key)).then_some(module))
}

/// The modules that these keys call for.
pub(super) fn for_keys(keys: &BTreeSet<String>) -> Vec<&'static str> {
    tables().flat_map(|table| modules_in_table(table, keys)).collect()
}

pub(super) fn known_keys() -> BTreeSet<&'static str> {
    tables().flat_map(parse_table).flat_map(|(_, keys)| keys).collect()
}

/// Adds the modules that these keys call for to the lists of a cloud-config.
pub(super) fn add(config: &mut Value, keys: &BTreeSet<String>) {
    for (stage, before, table) in LEFT_OUT {
        let listed = ensure_list(config, stage);
        for module in modules_in_table(table, keys) {
            if listed.iter().all(|known| known != module) {
                let place = listed.iter().position(|known| known == before).unwrap_or(listed.len());
                listed.insert(place, json!(module));
            }
        }
    }
}
