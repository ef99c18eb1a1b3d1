//! Owns putting what a caller adds into a seed's user data, with the modules of cloud-init that it needs. It must not
//! merge cloud-configs: cloud-init does that (its "Merging user data sections").

use serde_json::{Value, json};

use super::SeedSpec;
use crate::model::spec::is_default;
use crate::model::user_data::{CLOUD_CONFIG, UserData};

/// Lists are joined. Of two other values the earlier one stays, so the guest keeps its name, user and keys.
const MERGE: &str = "list(append)+dict(no_replace,recurse_list)+str()";
const INIT: &str = "cloud_init_modules";
const CONFIG: &str = "cloud_config_modules";
const FINAL: &str = "cloud_final_modules";

/// Modules that a seed leaves out: their list, and the module that they come before. The keys that call for a module are
/// its own name and those after it (cloud-init's "Module reference").
const LEFT_OUT: [(&str, &str, &[&str]); 3] = [
    (
        INIT,
        "mounts",
        &["seed_random random_seed", "disk_setup fs_setup", "resolv_conf", "ca_certs", "rsyslog"],
    ),
    (
        CONFIG,
        "runcmd",
        &[
            "wireguard",
            "snap",
            "ssh_import_id",
            "keyboard",
            "locale",
            "set_passwords password chpasswd ssh_pwauth",
            "grub_dpkg",
            "apt_pipelining",
            "apk_configure apk_repos",
            "rh_subscription",
            "yum_add_repo yum_repos",
            "zypper_add_repo zypper",
            "ubuntu_pro",
            "ntp",
            "timezone",
        ],
    ),
    (
        FINAL,
        "scripts_vendor",
        &[
            "fan",
            "landscape",
            "lxd",
            "write_files_deferred",
            "puppet",
            "chef",
            "ansible",
            "mcollective",
            "salt_minion",
            "phone_home",
        ],
    ),
];
/// The modules of every seed that would do the caller's steps again at the first boot of a restored guest.
const ONCE: [&str; 5] =
    ["write_files", "runcmd", "package_update_upgrade_install", "scripts_vendor", "scripts_user"];

/// The text of the user data: fleetbox's own cloud-config, and what the caller adds.
pub(super) fn with(mut own: Value, spec: &SeedSpec<'_>) -> String {
    let added = &spec.user_data;
    add_settings(&mut own, added);
    if !spec.is_restored {
        add_modules(&mut own, added);
    } else if !is_default(added) {
        for stage in [INIT, CONFIG, FINAL] {
            list(&mut own, stage).retain(|module| ONCE.iter().all(|once| module != once));
        }
    }
    let own = format!("{CLOUD_CONFIG}\n{own:#}\n");
    if added.parts.is_empty() {
        return own;
    }
    // Every other key of a part becomes a header of its MIME message.
    let part = |text| json!({ "content": text, "Merge-Type": MERGE });
    let parts: Value = std::iter::once(&own).chain(&added.parts).map(part).collect();
    format!("#cloud-config-archive\n{parts:#}\n")
}

/// The list under that key, which is made if there is none.
fn list<'a>(config: &'a mut Value, key: &str) -> &'a mut Vec<Value> {
    if !config[key].is_array() {
        config[key] = json!([]);
    }
    let Value::Array(list) = &mut config[key] else { unreachable!("the list was just made") };
    list
}

fn add_settings(own: &mut Value, added: &UserData) {
    for (key, value) in [("timezone", &added.timezone), ("locale", &added.locale)] {
        if let Some(value) = value {
            own[key] = json!(value);
        }
    }
    if !added.packages.is_empty() {
        own["packages"] = json!(added.packages);
    }
    for (path, content) in &added.files {
        list(own, "write_files")
            .push(json!({ "path": path, "encoding": "b64", "content": content }));
    }
    if let Some(password) = &added.password {
        own["users"][0]["lock_passwd"] = json!(false);
        own["users"][0]["plain_text_passwd"] = json!(password);
    }
}

fn add_modules(own: &mut Value, added: &UserData) {
    let mut keys: Vec<String> = added.keys().iter().map(|key| key.replace('-', "_")).collect();
    // Only the caller's own entries may be deferred.
    if keys.iter().any(|key| key == "write_files") {
        keys.push("write_files_deferred".to_owned());
    }
    keys.extend(own.as_object().into_iter().flatten().map(|(key, _)| key.clone()));
    let is_called = |words: &&&str| words.split(' ').any(|word| keys.iter().any(|key| key == word));
    for (stage, before, modules) in LEFT_OUT {
        let listed = list(own, stage);
        for module in modules.iter().filter(is_called).filter_map(|words| words.split(' ').next()) {
            if listed.iter().all(|known| known != module) {
                let place = listed.iter().position(|known| known == before).unwrap_or_default();
                listed.insert(place, json!(module));
            }
        }
    }
}
