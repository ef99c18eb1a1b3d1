//! Owns putting what a caller adds into a seed's user data, and the warnings about what cannot count. It must not merge
//! cloud-configs: cloud-init does that (its "Merging user data sections").

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::SeedSpec;
use super::modules::{self, CONFIG, FINAL, INIT};
use crate::base::text::nearest;
use crate::disk::seed::OWN_PART;
use crate::guest;
use crate::model::spec::is_default;
use crate::model::user_data::{CLOUD_CONFIG, UserData, UserPart, UserParts, mime};

/// The keys that the guest's name and its pinned host key depend on.
const IDENTITY_KEYS: [&str; 6] =
    ["hostname", "fqdn", "manage_etc_hosts", "ssh_deletekeys", "ssh_genkeytypes", "ssh_keys"];
/// The one own value that gives way to the caller's.
const PREFERS_FQDN: &str = "prefer_fqdn_over_hostname";
/// The modules of every seed that would do the caller's steps again in a fork that is a new instance.
const USER_STEP_MODULES: [&str; 5] =
    ["write_files", "runcmd", "package_update_upgrade_install", "scripts_vendor", "scripts_user"];
/// The keys of the stage `init` that every cloud-init knows, for parts whose keys only the guest learns.
const INIT_STAGE_KEYS: [&str; 5] =
    ["random_seed", "disk_setup", "resolv_conf", "ca_certs", "rsyslog"];
/// The most keys that a warning names.
const WARNING_KEYS_MAX: usize = 20;
const WATCH: &str = guest::boot::WATCH.text;

/// fleetbox's own cloud-config as it fits the caller's parts, and those parts.
pub(super) struct SeedAdditions {
    own: Value,
    parts: UserParts,
}

impl SeedAdditions {
    pub(super) fn new(mut own: Value, spec: &SeedSpec<'_>) -> Self {
        add_settings(&mut own, &spec.user_data);
        let mut all = Self { own, parts: spec.user_data.read_stored() };
        all.add_default_user(spec);
        if all.may_set(PREFERS_FQDN)
            && let Some(own) = all.own.as_object_mut()
        {
            own.remove(PREFERS_FQDN);
        }
        if !spec.is_fork_as_new_instance() {
            all.add_modules();
        } else if !is_default(&spec.user_data) {
            for stage in [INIT, CONFIG, FINAL] {
                ensure_list(&mut all.own, stage)
                    .retain(|module| USER_STEP_MODULES.iter().all(|once| module != once));
            }
        }
        all.watch_commands();
        all
    }

    fn values(&self, key: &'static str) -> impl Iterator<Item = &Value> {
        self.parts.all().filter_map(move |part| part.config.get(key))
    }

    fn may_set(&self, key: &str) -> bool {
        self.parts.all().any(|part| part.is_opaque() || part.config.contains_key(key))
    }

    /// The caller's entries for the guest's user.
    fn entries_for_guest_user(&self) -> impl Iterator<Item = &Value> {
        list_entries(&self.parts, "users")
            .filter(|user| user["name"] == self.own["users"][0]["name"])
    }

    /// Makes the guest's user the one that top-level keys are for, unless the caller asks for another default user.
    fn add_default_user(&mut self, spec: &SeedSpec<'_>) {
        // Of two entries for one user, cloud-init takes only the first one's list.
        let keys =
            self.entries_for_guest_user().filter_map(|user| user["ssh_authorized_keys"].as_array());
        let keys: Vec<Value> = keys.flatten().cloned().collect();
        ensure_list(&mut self.own["users"][0], "ssh_authorized_keys").extend(keys);

        let has_other = self.values("user").next().is_some()
            || list_entries(&self.parts, "users").any(|user| user == "default");
        let is_named = self.values("chpasswd").any(|value| value.to_string().contains(spec.user));
        if is_named || !has_other && self.may_set("password") {
            // sshd runs no command for a user whose password has expired.
            self.own["chpasswd"] = json!({ "expire": false });
            if spec.is_fork_as_new_instance() {
                self.own["users"][0]["lock_passwd"] = json!(false);
            }
        }
        if !has_other
            && ["password", "ssh_authorized_keys", "ssh_import_id"]
                .iter()
                .any(|key| self.may_set(key))
        {
            self.own["user"] = self.own["users"][0].clone();
        }
    }

    fn add_modules(&mut self) {
        let mut keys = used_keys(&self.parts);
        keys.extend(self.own.as_object().into_iter().flat_map(Map::keys).cloned());
        let is_opaque = self.parts.all().any(UserPart::is_opaque);
        keys.extend(INIT_STAGE_KEYS.into_iter().filter(|_| is_opaque).map(str::to_owned));
        modules::add(&mut self.own, &keys);
        if let Some(own) = self.own.as_object_mut().filter(|_| is_opaque) {
            // The image's own lists count then.
            own.retain(|key, _| key != CONFIG && key != FINAL);
        }
    }

    /// Lets the caller's `bootcmd` run at its stock place, and each failing command be told.
    fn watch_commands(&mut self) {
        let has = |key| {
            self.parts.user.iter().any(|part| part.is_opaque() || part.config.contains_key(key))
        };
        if has("runcmd") {
            self.own["runcmd"] = json!([WATCH]);
        }
        if has("bootcmd") {
            // There is only one list, so the module runs twice: first for the caller, last for fleetbox.
            ensure_list(&mut self.own, INIT).insert(0, json!("bootcmd"));
            let commands = ensure_list(&mut self.own, "bootcmd");
            commands.insert(0, json!("if rm /run/fleetbox-bootcmd 2>/dev/null; then"));
            commands.extend([json!("exit; fi; : >/run/fleetbox-bootcmd"), json!(WATCH)]);
        }
    }

    /// The text of the user data. The own values come before the caller's parts, and the own lists after them: no way of
    /// merging that a part asks for can take the guest's user away.
    pub(super) fn user_data(&self) -> String {
        let text = |config: &Value| format!("#cloud-config\n{config:#}\n");
        if self.parts.user.is_empty() {
            return text(&self.own);
        }
        let part = |name: &str, merge: &str, config: &Value| UserPart {
            content_type: CLOUD_CONFIG.into(),
            filename: Some(name.into()),
            merge: Some(format!("list(prepend)+dict({merge})+str()")),
            content: text(config).into(),
            config: Map::new(),
        };
        let first = part("fleetbox-first", "replace", &with_empty_lists(&self.own));
        let mut last = vec![part(OWN_PART, "no_replace,recurse_list", &self.own)];
        if self.parts.user.iter().any(UserPart::may_replace) {
            let identity = IDENTITY_KEYS.into_iter().map(|key| (key, self.own[key].clone()));
            last.push(part("fleetbox-identity", "replace", &identity.collect()));
        }
        mime::message([&first].into_iter().chain(&self.parts.user).chain(&last))
    }

    pub(super) fn vendor_data(&self) -> Option<String> {
        (!self.parts.vendor.is_empty()).then(|| mime::message(&self.parts.vendor))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut lost = BTreeSet::new();
        for (parts, joins) in [(&self.parts.user, true), (&self.parts.vendor, false)] {
            lost.extend(
                parts.iter().flat_map(|part| overridden_keys(&self.own, &part.config, joins)),
            );
        }
        for user in self.entries_for_guest_user().filter_map(Value::as_object) {
            lost.extend(
                overridden_keys(&self.own["users"][0], user, true)
                    .iter()
                    .map(|key| format!("users.{key}")),
            );
        }
        lost.extend(self.values("ssh_keys").map(|_| "ssh_keys".to_owned()));
        lost.retain(|key| !key.starts_with("ssh_keys."));
        let known = modules::known_keys();
        let unknown = used_keys(&self.parts)
            .into_iter()
            .filter(|key| !known.contains(&**key))
            .take(WARNING_KEYS_MAX);
        let unknown = unknown.map(|key| match nearest(&key, known.iter().copied()) {
            Some(nearest) => format!("{key} (did you mean {nearest}?)"),
            None => key,
        });
        let warnings: [(_, Vec<_>); 2] = [
            (
                "fleetbox overrides these user data keys",
                lost.into_iter().take(WARNING_KEYS_MAX).collect(),
            ),
            ("no known cloud-init module reads these user data keys", unknown.collect()),
        ];
        let warnings = warnings.into_iter().filter(|(_, keys)| !keys.is_empty());
        warnings.map(|(what, keys)| format!("{what}: {}", keys.join(", ").escape_debug())).collect()
    }
}

/// The modules that act on what the caller adds.
pub(crate) fn called_modules(added: &UserData) -> Vec<&'static str> {
    let (mut keys, mut settings) = (used_keys(&added.read_stored()), json!({ "users": [{}] }));
    add_settings(&mut settings, added);
    keys.extend(settings.as_object().into_iter().flat_map(Map::keys).cloned());
    modules::for_keys(&keys)
}

/// The entries of a list in all parts.
fn list_entries<'a>(parts: &'a UserParts, key: &'a str) -> impl Iterator<Item = &'a Value> {
    parts.all().filter_map(move |part| part.config.get(key)?.as_array()).flatten()
}

/// The keys of all parts, and those that their entries imply.
fn used_keys(parts: &UserParts) -> BTreeSet<String> {
    let mut keys: BTreeSet<_> =
        parts.all().flat_map(|part| part.config.keys()).map(|key| key.replace('-', "_")).collect();
    // cloud-init 20.4 warns of the module for deferred files, so no module comes without need.
    for (key, word, implied) in
        [("write_files", "defer", "write_files_deferred"), ("users", "import", "ssh_import_id")]
    {
        let has = |part: &UserPart| {
            part.config.contains_key(key)
                && memchr::memmem::find(&part.content, word.as_bytes()).is_some()
        };
        keys.extend(parts.all().any(has).then(|| implied.to_owned()));
    }
    keys
}

/// The paths of the keys of `theirs` that have another value in `own`. `joins` is whether lists are joined.
fn overridden_keys(own: &Value, theirs: &Map<String, Value>, joins: bool) -> Vec<String> {
    let lost = theirs.iter().flat_map(|(key, value)| match (&own[key], value) {
        (Value::Object(_), Value::Object(inner)) => overridden_keys(&own[key], inner, joins)
            .iter()
            .map(|path| format!("{key}.{path}"))
            .collect(),
        (Value::Null, _) | (Value::Object(_), Value::Null) => Vec::new(),
        (own, _) if own == value || joins && own.is_array() => Vec::new(),
        _ => vec![key.clone()],
    });
    lost.collect()
}

/// The value with all its lists empty.
fn with_empty_lists(value: &Value) -> Value {
    match value {
        Value::Array(_) => json!([]),
        Value::Object(map) => {
            map.iter().map(|(key, value)| (key, with_empty_lists(value))).collect()
        }
        other => other.clone(),
    }
}

/// The list under that key, which is made if there is none.
pub(super) fn ensure_list<'a>(config: &'a mut Value, key: &str) -> &'a mut Vec<Value> {
    if !config[key].is_array() {
        config[key] = json!([]);
    }
    let Value::Array(ensure_list) = &mut config[key] else {
        unreachable!("the list was just made")
    };
    ensure_list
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
        ensure_list(own, "write_files")
            .push(json!({ "path": path, "encoding": "b64", "content": content }));
    }
    if let Some(password) = &added.password {
        own["users"][0]["lock_passwd"] = json!(false);
        own["users"][0]["plain_text_passwd"] = json!(password);
    }
}

#[cfg(test)]
mod tests;
