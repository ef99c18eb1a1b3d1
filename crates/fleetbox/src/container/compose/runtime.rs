//! Translates a Compose service's runtime keys, such as its limits, privileges, terminal and extra hosts, into options
//! of `podman run`.

use std::collections::BTreeMap;

use serde_json::Value;

use super::keys::ComposeKeys;
use crate::container::spec::ServiceSettings;
use crate::model::address;

/// Consumes the runtime keys. The resulting options are part of the digest by which an existing VM recognizes its
/// container, so their order must not change. Nothing is returned for an invalid value: `keys` records it as a problem,
/// and the whole file is rejected later.
pub(super) fn read(service: &mut ServiceSettings, keys: &mut ComposeKeys<'_>) {
    service.working_dir = keys.text("working_dir");
    service.has_init = keys.take("init").unwrap_or(false);
    let options = &mut service.podman_options;
    for (key, option) in [("tty", "--tty"), ("read_only", "--read-only")] {
        if keys.take(key) == Some(true) {
            options.push(option.to_owned());
        }
    }
    // `docker compose config` has already converted a size such as `64m` to bytes.
    for (key, option) in [("shm_size", "--shm-size"), ("pids_limit", "--pids-limit")] {
        if let Some(number) = keys.parsed(key, str::parse::<i64>) {
            options.push(format!("{option}={number}"));
        }
    }
    for (key, option) in [("cap_drop", "--cap-drop"), ("group_add", "--group-add")] {
        let items: Vec<String> = keys.take(key).unwrap_or_default();
        options.extend(items.iter().map(|item| format!("{option}={item}")));
    }
    for (name, limit) in keys.take::<BTreeMap<String, Value>>("ulimits").unwrap_or_default() {
        // A limit is either one number for both values, or a mapping. Compose omits a value of zero from the mapping.
        let single = limit.as_i64();
        let soft = single.or(limit["soft"].as_i64()).unwrap_or(0);
        let hard = single.or(limit["hard"].as_i64()).unwrap_or(0);
        options.push(format!("--ulimit={name}={soft}:{hard}"));
    }
    options.extend(extra_hosts(keys));
    options.extend(security_options(keys));
}

/// Returns an `--add-host` option for each entry of `extra_hosts`.
fn extra_hosts(keys: &mut ComposeKeys<'_>) -> Vec<String> {
    // Depending on its version, Compose prints a mapping, or a list of `NAME=ADDRESS` or `NAME:ADDRESS`.
    let entries: Vec<String> = match keys.take("extra_hosts") {
        Some(Value::Object(hosts)) => hosts
            .iter()
            .map(|(name, address)| format!("{name}={}", address.as_str().unwrap_or_default()))
            .collect(),
        Some(Value::Array(hosts)) => {
            hosts.iter().map(|entry| entry.as_str().unwrap_or_default().to_owned()).collect()
        }
        _ => Vec::new(),
    };
    let mut options = Vec::new();
    for entry in entries {
        let (name, target) = entry.split_once(['=', ':']).unwrap_or_default();
        let target = match target {
            // This is Docker's keyword for the host. Its equivalent for a guest is the cluster's gateway.
            "host-gateway" => Ok(address::GATEWAY.into()),
            // An IPv6 address may be in brackets.
            _ => target.trim_matches(['[', ']']).parse::<std::net::IpAddr>(),
        };
        match target {
            Ok(target) => options.push(format!("--add-host={name}:{target}")),
            Err(_) => keys.refuse("extra_hosts", &format!("has no IP address in {entry:?}")),
        }
    }
    options
}

/// Translates `security_opt` into podman's spelling. Custom profiles and labels are rejected.
fn security_options(keys: &mut ComposeKeys<'_>) -> Vec<String> {
    let mut options = Vec::new();
    for given in keys.take::<Vec<String>>("security_opt").unwrap_or_default() {
        // A bare name, such as `no-new-privileges`, means true.
        let option = match given.split_once(['=', ':']).unwrap_or((&given, "true")) {
            ("no-new-privileges", "true") => "no-new-privileges",
            ("seccomp", "unconfined") => "seccomp=unconfined",
            ("apparmor", "unconfined") => "apparmor=unconfined",
            ("systempaths", "unconfined") => "unmask=ALL",
            // Every container already runs this way.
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
