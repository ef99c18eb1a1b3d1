//! Translates a service's limits, privileges and terminal into podman's options.

use std::collections::BTreeMap;

use serde_json::Value;

use super::keys::ComposeKeys;
use crate::container::spec::ServiceSettings;
use crate::model::address;

pub(super) fn read(service: &mut ServiceSettings, keys: &mut ComposeKeys<'_>) {
    service.working_dir = keys.text("working_dir");
    service.has_init = keys.take("init").unwrap_or(false);
    let options = &mut service.podman_options;
    for (key, option) in [("tty", "--tty"), ("read_only", "--read-only")] {
        options.extend((keys.take(key) == Some(true)).then(|| option.to_owned()));
    }
    for (key, option) in [("shm_size", "--shm-size"), ("pids_limit", "--pids-limit")] {
        options
            .extend(keys.parsed(key, str::parse::<i64>).map(|number| format!("{option}={number}")));
    }
    for (key, option) in [("cap_drop", "--cap-drop"), ("group_add", "--group-add")] {
        let items: Vec<String> = keys.take(key).unwrap_or_default();
        options.extend(items.iter().map(|item| format!("{option}={item}")));
    }
    for (name, limit) in keys.take::<BTreeMap<String, Value>>("ulimits").unwrap_or_default() {
        // Compose leaves out a limit of zero.
        let [soft, hard] =
            ["soft", "hard"].map(|side| limit.as_i64().or(limit[side].as_i64()).unwrap_or(0));
        options.push(format!("--ulimit={name}={soft}:{hard}"));
    }
    options.extend(extra_hosts(keys));
    options.extend(security_options(keys));
}

fn extra_hosts(keys: &mut ComposeKeys<'_>) -> Vec<String> {
    // The form depends on the version of Compose.
    let entries: Vec<String> = match keys.take("extra_hosts") {
        Some(Value::Object(hosts)) => hosts
            .iter()
            .map(|(name, address)| format!("{name}={}", address.as_str().unwrap_or_default()))
            .collect(),
        Some(Value::Array(hosts)) => {
            hosts.iter().map(|it| it.as_str().unwrap_or_default().to_owned()).collect()
        }
        _ => Vec::new(),
    };
    let mut options = Vec::new();
    for entry in entries {
        let (name, target) = entry.split_once(['=', ':']).unwrap_or_default();
        let target = match target {
            "host-gateway" => Ok(address::GATEWAY.into()),
            _ => target.trim_matches(['[', ']']).parse::<std::net::IpAddr>(),
        };
        match target {
            Ok(target) => options.push(format!("--add-host={name}:{target}")),
            Err(_) => keys.refuse("extra_hosts", &format!("has no IP address in {entry:?}")),
        }
    }
    options
}

fn security_options(keys: &mut ComposeKeys<'_>) -> Vec<String> {
    let mut options = Vec::new();
    for given in keys.take::<Vec<String>>("security_opt").unwrap_or_default() {
        let option = match given.split_once(['=', ':']).unwrap_or((&given, "true")) {
            ("no-new-privileges", "true") => "no-new-privileges",
            ("seccomp", "unconfined") => "seccomp=unconfined",
            ("apparmor", "unconfined") => "apparmor=unconfined",
            ("systempaths", "unconfined") => "unmask=ALL",
            ("no-new-privileges", "false") | ("label", "disable") => continue,
            _ => {
                keys.refuse(
                    "security_opt",
                    &format!("cannot be {given:?}: custom profiles and labels are not supported"),
                );
                continue;
            }
        };
        options.push(format!("--security-opt={option}"));
    }
    options
}
