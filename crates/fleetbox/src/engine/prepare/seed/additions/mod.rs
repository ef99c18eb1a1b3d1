//! Combines fleetbox's cloud-config with the user data that the caller adds, and warns about keys that have no effect.
//!
//! The caller's user data consists of *parts*, such as cloud-configs and scripts. They are not merged here. They go
//! into one MIME message along with fleetbox's own config, and cloud-init merges them in the guest (see "Merging user
//! data sections" in its manual). This file adapts fleetbox's config to those parts, and orders everything so that the
//! guest always keeps the user, name and host key that fleetbox needs. MIME is used because, unlike
//! cloud-init's archive format, it can hold an `#include`.
//!
//! A part is *opaque* if only the guest can find out which keys it sets, as with an `#include`.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::SeedSpec;
use super::modules::{self, CONFIG, FINAL, INIT};
use crate::base::text::nearest;
use crate::disk::seed::OWN_PART;
use crate::guest;
use crate::model::spec::is_default;
use crate::model::user_data::{CLOUD_CONFIG, UserData, UserPart, UserParts, mime};

/// The keys that determine the guest's name and its pinned host key.
const IDENTITY_KEYS: [&str; 6] =
    ["hostname", "fqdn", "manage_etc_hosts", "ssh_deletekeys", "ssh_genkeytypes", "ssh_keys"];
/// The only one of fleetbox's settings that the caller may override.
const PREFERS_FQDN: &str = "prefer_fqdn_over_hostname";
/// The modules in every seed that carry out the caller's steps, such as writing files and running commands.
const USER_STEP_MODULES: [&str; 5] =
    ["write_files", "runcmd", "package_update_upgrade_install", "scripts_vendor", "scripts_user"];
/// The keys of the optional `init` stage modules that every cloud-init version knows.
const INIT_STAGE_KEYS: [&str; 5] =
    ["random_seed", "disk_setup", "resolv_conf", "ca_certs", "rsyslog"];
/// The top-level keys that cloud-init applies to its default user.
const DEFAULT_USER_KEYS: [&str; 3] = ["password", "ssh_authorized_keys", "ssh_import_id"];
/// The most keys that one warning lists.
const WARNING_KEYS_MAX: usize = 20;
/// A shell snippet that runs the rest of its script, and reports every command that fails. cloud-init itself only
/// notices a failure of the last command.
const WATCH: &str = guest::boot::WATCH.text;

/// The caller's parts, and fleetbox's cloud-config after it has been adapted to them.
pub(super) struct SeedAdditions {
    own_config: Value,
    parts: UserParts,
}

impl SeedAdditions {
    pub(super) fn new(mut own_config: Value, spec: &SeedSpec<'_>) -> Self {
        add_settings(&mut own_config, &spec.user_data);
        let mut additions = Self { own_config, parts: spec.user_data.read_stored() };
        additions.add_default_user(spec);
        // Our settings win the merge, so the only way to let the caller decide is to leave ours out.
        if additions.may_set(PREFERS_FQDN)
            && let Some(config) = additions.own_config.as_object_mut()
        {
            config.remove(PREFERS_FQDN);
        }

        if !spec.is_fork_as_new_instance() {
            additions.add_modules();
        } else if !is_default(&spec.user_data) {
            // This VM comes from a snapshot of an earlier release. cloud-init takes it for a new guest, but the
            // caller's steps have already run on its disk.
            additions.remove_user_step_modules();
        }
        additions.watch_commands();
        additions
    }

    /// The values that the caller's parts give to a top-level key.
    fn values(&self, key: &'static str) -> impl Iterator<Item = &Value> {
        self.parts.all().filter_map(move |part| part.config.get(key))
    }

    fn may_set(&self, key: &str) -> bool {
        self.parts.all().any(|part| part_may_set(part, key))
    }

    /// fleetbox's entry in the `users` list: the *guest user*, as whom it logs in.
    fn guest_user(&self) -> &Value {
        &self.own_config["users"][0]
    }

    /// The caller's entries in the `users` list that have the guest user's name.
    fn entries_for_guest_user(&self) -> impl Iterator<Item = &Value> {
        let name = &self.guest_user()["name"];
        list_entries(&self.parts, "users").filter(move |user| user["name"] == *name)
    }

    /// Applies the caller's login settings to the guest user.
    fn add_default_user(&mut self, spec: &SeedSpec<'_>) {
        // If a user has two entries, cloud-init only takes the first one's keys. That entry is ours, so copy the
        // caller's keys into it.
        let mut authorized_keys: Vec<Value> = Vec::new();
        for user in self.entries_for_guest_user() {
            if let Some(keys) = user["ssh_authorized_keys"].as_array() {
                authorized_keys.extend_from_slice(keys);
            }
        }
        ensure_list(&mut self.own_config["users"][0], "ssh_authorized_keys")
            .extend(authorized_keys);

        // Top-level keys such as `password` apply to cloud-init's default user. That should be the guest user, unless
        // the caller has asked for another default user.
        let has_other_default_user = self.values("user").next().is_some()
            || list_entries(&self.parts, "users").any(|user| user == "default");

        let is_in_chpasswd =
            self.values("chpasswd").any(|value| value.to_string().contains(spec.user));
        if is_in_chpasswd || (!has_other_default_user && self.may_set("password")) {
            // The guest user gets a password. It must not be expired, or sshd would refuse to run commands.
            self.own_config["chpasswd"] = json!({ "expire": false });
            // Such a fork does not run the module that sets the password, so our entry would leave it locked.
            if spec.is_fork_as_new_instance() {
                self.own_config["users"][0]["lock_passwd"] = json!(false);
            }
        }

        if !has_other_default_user && DEFAULT_USER_KEYS.iter().any(|key| self.may_set(key)) {
            self.own_config["user"] = self.guest_user().clone();
        }
    }

    /// Adds the modules that the caller's keys need to the seed's shortened module lists.
    /// To speed up the first boot, those lists otherwise contain only the cloud-init modules that fleetbox needs.
    fn add_modules(&mut self) {
        let mut keys = used_keys(&self.parts);
        keys.extend(top_level_keys(&self.own_config));

        // An opaque part may need any module. The `init` stage gets all its optional modules, and our lists for the two
        // later stages are dropped, so that the image's complete lists apply.
        let has_opaque_part = self.parts.all().any(UserPart::is_opaque);
        if has_opaque_part {
            keys.extend(INIT_STAGE_KEYS.map(str::to_owned));
        }
        modules::add(&mut self.own_config, &keys);
        if has_opaque_part && let Some(config) = self.own_config.as_object_mut() {
            config.retain(|key, _| key != CONFIG && key != FINAL);
        }
    }

    fn remove_user_step_modules(&mut self) {
        for stage in [INIT, CONFIG, FINAL] {
            let listed = ensure_list(&mut self.own_config, stage);
            listed.retain(|module| !USER_STEP_MODULES.iter().any(|name| module == name));
        }
    }

    /// Reports failures of the caller's commands, and runs the caller's `bootcmd` as early as a stock image does.
    ///
    /// In the merged config, our list entries come before the caller's, so [`WATCH`] covers all of the caller's.
    fn watch_commands(&mut self) {
        // Vendor data is not considered: cloud-init does not join its lists with ours, so our entry would replace them.
        let has_runcmd = self.parts.user.iter().any(|part| part_may_set(part, "runcmd"));
        let has_bootcmd = self.parts.user.iter().any(|part| part_may_set(part, "bootcmd"));
        if has_runcmd {
            self.own_config["runcmd"] = json!([WATCH]);
        }
        if has_bootcmd {
            // The caller's commands expect to run at the start of the `init` stage, but ours must run at its end, once
            // the user exists. There is only one `bootcmd` list, so the module runs twice, and a marker file selects
            // the commands:
            //
            //     if rm MARKER; then OUR_COMMANDS; exit; fi    (second run)
            //     create MARKER; CALLERS_COMMANDS              (first run)
            ensure_list(&mut self.own_config, INIT).insert(0, json!("bootcmd"));
            let commands = ensure_list(&mut self.own_config, "bootcmd");
            commands.insert(0, json!("if rm /run/fleetbox-bootcmd 2>/dev/null; then"));
            commands.push(json!("exit; fi; : >/run/fleetbox-bootcmd"));
            commands.push(json!(WATCH));
        }
    }

    /// Renders the seed's `user-data` file.
    pub(super) fn user_data(&self) -> String {
        if self.parts.user.is_empty() {
            return cloud_config_text(&self.own_config);
        }

        // A caller's part can choose how it is merged, and no choice may take away the guest user. Our config therefore
        // surrounds the caller's parts. It first appears without list entries: in a normal merge the earlier value
        // wins, so this protects our settings.
        let first = own_part("fleetbox-first", "replace", &with_empty_lists(&self.own_config));
        // The complete config comes last, where no part can replace its lists. Its entries are prepended to theirs.
        let mut last = vec![own_part(OWN_PART, "no_replace,recurse_list", &self.own_config)];
        // If a part may have replaced our settings after all, restore the ones that fleetbox depends on.
        if self.parts.user.iter().any(UserPart::may_replace) {
            let identity: Value =
                IDENTITY_KEYS.into_iter().map(|key| (key, self.own_config[key].clone())).collect();
            last.push(own_part("fleetbox-identity", "replace", &identity));
        }
        mime::message([&first].into_iter().chain(&self.parts.user).chain(&last))
    }

    /// Renders the seed's `vendor-data` file, if the caller has provided any.
    pub(super) fn vendor_data(&self) -> Option<String> {
        if self.parts.vendor.is_empty() { None } else { Some(mime::message(&self.parts.vendor)) }
    }

    /// Warns about the caller's keys that fleetbox overrides or that no module reads.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (problem, keys) in [
            ("fleetbox overrides these user data keys", self.ignored_keys()),
            ("no known cloud-init module reads these user data keys", self.unknown_keys()),
        ] {
            if !keys.is_empty() {
                warnings.push(format!("{problem}: {}", keys.join(", ").escape_debug()));
            }
        }
        warnings
    }

    /// Lists the caller's keys that lose against fleetbox's config.
    fn ignored_keys(&self) -> Vec<String> {
        let mut ignored = BTreeSet::new();
        for part in &self.parts.user {
            ignored.extend(overridden_keys(&self.own_config, &part.config, true));
        }
        // cloud-init does not join the lists of vendor data with ours, so those lists lose too.
        for part in &self.parts.vendor {
            ignored.extend(overridden_keys(&self.own_config, &part.config, false));
        }
        for user in self.entries_for_guest_user().filter_map(Value::as_object) {
            for key in overridden_keys(self.guest_user(), user, true) {
                ignored.insert(format!("users.{key}"));
            }
        }

        // `ssh_keys` is reported once as a whole, whichever keys it contains.
        if self.values("ssh_keys").next().is_some() {
            ignored.insert("ssh_keys".to_owned());
        }
        ignored.retain(|key| !key.starts_with("ssh_keys."));
        ignored.into_iter().take(WARNING_KEYS_MAX).collect()
    }

    /// Lists the caller's keys that no module reads, with a suggestion if a known key is similar.
    fn unknown_keys(&self) -> Vec<String> {
        let known = modules::known_keys();
        let unknown =
            used_keys(&self.parts).into_iter().filter(|key| !known.contains(key.as_str()));

        let mut described = Vec::new();
        for key in unknown.take(WARNING_KEYS_MAX) {
            match nearest(&key, known.iter().copied()) {
                Some(similar) => described.push(format!("{key} (did you mean {similar}?)")),
                None => described.push(key),
            }
        }
        described
    }
}

/// Lists the cloud-init modules that act on the caller's user data.
pub(crate) fn modules_for_user_data(user_data: &UserData) -> Vec<&'static str> {
    let mut keys = used_keys(&user_data.read_stored());
    // Render the typed settings into a minimal config, to see which keys they turn into.
    let mut settings = json!({ "users": [{}] });
    add_settings(&mut settings, user_data);
    keys.extend(top_level_keys(&settings));
    modules::for_keys(&keys)
}

/// Translates the caller's typed settings, such as the time zone and packages, into cloud-config keys.
fn add_settings(config: &mut Value, user_data: &UserData) {
    if let Some(timezone) = &user_data.timezone {
        config["timezone"] = json!(timezone);
    }
    if let Some(locale) = &user_data.locale {
        config["locale"] = json!(locale);
    }
    if !user_data.packages.is_empty() {
        config["packages"] = json!(user_data.packages);
    }
    for (path, content) in &user_data.files {
        ensure_list(config, "write_files")
            .push(json!({ "path": path, "encoding": "b64", "content": content }));
    }
    if let Some(password) = &user_data.password {
        config["users"][0]["lock_passwd"] = json!(false);
        config["users"][0]["plain_text_passwd"] = json!(password);
    }
}

fn cloud_config_text(config: &Value) -> String {
    format!("#cloud-config\n{config:#}\n")
}

/// Wraps one of fleetbox's configs as a MIME part. `dict_options` tells cloud-init how to merge it with earlier parts.
fn own_part(filename: &str, dict_options: &str, config: &Value) -> UserPart {
    UserPart {
        content_type: CLOUD_CONFIG.into(),
        filename: Some(filename.into()),
        merge: Some(format!("list(prepend)+dict({dict_options})+str()")),
        content: cloud_config_text(config).into(),
        config: Map::new(),
    }
}

fn part_may_set(part: &UserPart, key: &str) -> bool {
    part.is_opaque() || part.config.contains_key(key)
}

/// The entries of the list under `key`, from all parts.
fn list_entries<'a>(parts: &'a UserParts, key: &'a str) -> impl Iterator<Item = &'a Value> {
    parts.all().filter_map(move |part| part.config.get(key)?.as_array()).flatten()
}

fn top_level_keys(config: &Value) -> Vec<String> {
    config.as_object().into_iter().flat_map(Map::keys).cloned().collect()
}

/// Collects the top-level keys of all parts, for deciding which modules are needed.
fn used_keys(parts: &UserParts) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for part in parts.all() {
        keys.extend(part.config.keys().map(|key| key.replace('-', "_")));

        // Two modules are triggered by an option inside a list entry, so a search of the part's text decides. They are
        // not simply always added, because cloud-init 20.4 warns about the module for deferred files.
        let mentions = |word: &str| memchr::memmem::find(&part.content, word.as_bytes()).is_some();
        if part.config.contains_key("write_files") && mentions("defer") {
            keys.insert("write_files_deferred".to_owned());
        }
        if part.config.contains_key("users") && mentions("import") {
            keys.insert("ssh_import_id".to_owned());
        }
    }
    keys
}

/// Lists the keys in `theirs` to which `ours` gives a different value, as dotted paths such as `chpasswd.expire`. With
/// `joins_lists`, a list in `ours` is no conflict, because the merge keeps the entries of both.
fn overridden_keys(ours: &Value, theirs: &Map<String, Value>, joins_lists: bool) -> Vec<String> {
    let mut paths = Vec::new();
    for (key, their_value) in theirs {
        let our_value = &ours[key];
        match (our_value, their_value) {
            (Value::Object(_), Value::Object(their_map)) => {
                for inner_path in overridden_keys(our_value, their_map, joins_lists) {
                    paths.push(format!("{key}.{inner_path}"));
                }
            }
            // Either we do not set the key, or we do not know their nested keys: a template's values are all null.
            (Value::Null, _) | (Value::Object(_), Value::Null) => {}
            _ => {
                let is_joined = joins_lists && our_value.is_array();
                if our_value != their_value && !is_joined {
                    paths.push(key.clone());
                }
            }
        }
    }
    paths
}

/// Copies a config, but empties every list in it.
fn with_empty_lists(value: &Value) -> Value {
    match value {
        Value::Array(_) => json!([]),
        Value::Object(map) => {
            map.iter().map(|(key, value)| (key, with_empty_lists(value))).collect()
        }
        other => other.clone(),
    }
}

/// Returns the list under `key`, after creating it if necessary.
pub(super) fn ensure_list<'a>(config: &'a mut Value, key: &str) -> &'a mut Vec<Value> {
    if !config[key].is_array() {
        config[key] = json!([]);
    }
    let Value::Array(list) = &mut config[key] else { unreachable!("the list was just made") };
    list
}

#[cfg(test)]
mod tests;
