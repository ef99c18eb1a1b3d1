//! Owns what concerns several services of a Compose file: their names, who reaches whom, the order of their starts, and
//! what they cannot share.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::keys::ComposeProblems;
use super::service::ComposeService;
use super::storage::StorageUse;
use crate::container::spec::{DependsCondition, MountSource, ServiceDependency, ServicePeer};
use crate::model::spec::Name;
use crate::model::spec::label_of;

const OWN_VM_REASON: &str = "because each service runs in its own VM";
const CONFIGURATION_NAMES: [&str; 6] =
    ["conf", "conf.d", "config", "configs", "configuration", "etc"];

/// Completes each service's container. Returns the VM labels, in the order of the services.
pub(super) fn link(services: &mut [ComposeService], problems: &ComposeProblems) -> Vec<Name> {
    let mut problems = problems.borrow_mut();
    let mut labels: Vec<Name> = Vec::new();
    for service in &*services {
        let name = &service.name;
        match Name::new(&label_of(name)) {
            Ok(label) if labels.contains(&label) => {
                problems
                    .push(format!("service {name}: another service also gets the VM name {label}"));
            }
            Ok(label) => labels.push(label),
            Err(e) => problems.push(format!("service {name}: {}", e.message())),
        }
    }
    problems.extend(shared_storage_problems(services));
    problems.extend(shared_network_problem(services));
    if labels.len() < services.len() {
        return labels;
    }

    let all = services.to_vec();
    for service in services {
        for (other, label) in all.iter().zip(&labels) {
            let names = names_seen_by(service, other);
            let settings = &mut service.container.service;
            settings.peers.push(ServicePeer {
                label: label.clone(),
                names,
                default_name: other.default_name.clone(),
            });
            if let Some(condition) = service.depends_on.get(&other.name) {
                settings
                    .depends_on
                    .push(ServiceDependency { label: label.clone(), condition: *condition });
            }
            service.container.is_job |=
                other.depends_on.get(&service.name) == Some(&DependsCondition::Completed);
        }
    }
    labels
}

/// The names of `other` on the networks that both are on.
fn names_seen_by(service: &ComposeService, other: &ComposeService) -> Vec<String> {
    let shared =
        other.networks.iter().filter(|(network, _)| service.networks.contains_key(*network));
    let mut names: Vec<String> = Vec::new();
    for name in shared.flat_map(|(_, names)| names) {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    if !names.is_empty() {
        let links = service.links.iter().filter_map(|link| link.split_once(':'));
        names.extend(
            links.filter(|(linked, _)| *linked == other.name).map(|(_, alias)| alias.to_owned()),
        );
    }
    names
}

/// Makes a directory of configuration files read-only if several services bind it. It usually just lacks `:ro`. A service
/// that does write there gets an error, rather than a change that the others never see. Returns a warning for each.
pub(super) fn protect_shared_configuration(services: &mut [ComposeService]) -> Vec<String> {
    let mut users: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
    for service in &*services {
        for storage in &service.storage {
            if let StorageUse::Bind { host, is_read_only: false } = storage {
                users.entry(host.clone()).or_default().insert(service.name.clone());
            }
        }
    }
    users.retain(|host, names| names.len() > 1 && holds_configuration(host));
    for service in services {
        for storage in &mut service.storage {
            if let StorageUse::Bind { host, is_read_only } = storage {
                *is_read_only |= users.contains_key(host);
            }
        }
        for mount in &mut service.container.mounts {
            if let MountSource::Copy(host) = &mount.source {
                mount.is_read_only |= users.contains_key(host);
            }
        }
    }
    users
        .keys()
        .map(|host| {
            format!("the shared directory {} is mounted read-only, {OWN_VM_REASON}", host.display())
        })
        .collect()
}

/// An empty directory is waiting for one of the services to fill it.
fn holds_configuration(directory: &Path) -> bool {
    CONFIGURATION_NAMES.iter().any(|name| directory.ends_with(name))
        && directory.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

/// Each VM would get storage of its own, so one service would never see what another one writes.
fn shared_storage_problems(services: &[ComposeService]) -> impl Iterator<Item = String> {
    let mut users: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for (place, service) in services.iter().enumerate() {
        for other in &services[..place] {
            for own in &service.storage {
                for shared in
                    other.storage.iter().filter_map(|theirs| storage_conflict(own, theirs))
                {
                    users.entry(shared).or_default().extend([service.name.as_str(), &other.name]);
                }
            }
        }
    }
    users.into_iter().map(|(shared, names)| {
        format!("{}: `volumes` cannot share {shared}", format_service_list(&names))
    })
}

fn storage_conflict(own: &StorageUse, theirs: &StorageUse) -> Option<String> {
    match (own, theirs) {
        (StorageUse::Volume(own), StorageUse::Volume(theirs)) if own == theirs => {
            Some(format!("the volume {own}, {OWN_VM_REASON}; give each its own volume"))
        }
        (
            StorageUse::Bind { host, is_read_only },
            StorageUse::Bind { host: their_host, is_read_only: is_theirs_read_only },
        ) if (host.starts_with(their_host) || their_host.starts_with(host))
            && !(*is_read_only && *is_theirs_read_only) =>
        {
            let writable = match (is_read_only, is_theirs_read_only) {
                (true, _) => their_host,
                (_, true) => host,
                // The outer path sorts first.
                _ => host.min(their_host),
            };
            let writable = writable.display();
            Some(format!(
                "the writable path {writable}, {OWN_VM_REASON}; add `:ro` if none writes to it"
            ))
        }
        _ => None,
    }
}

fn shared_network_problem(services: &[ComposeService]) -> Option<String> {
    let sharing = services.iter().filter(|service| service.shares_network);
    let names: BTreeSet<_> = sharing.map(|service| service.name.as_str()).collect();
    let why = format!(
        "`network_mode` cannot share a network namespace, {OWN_VM_REASON}; use service names and `ports`"
    );
    (!names.is_empty()).then(|| format!("{}: {why}", format_service_list(&names)))
}

/// Merges the lines that say the same of several services. Large files often repeat a key in each.
pub(super) fn merge_repeated_problems(lines: &[String]) -> Vec<String> {
    let mut services: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, text) in lines.iter().filter_map(|line| split_service_line(line)) {
        services.entry(text).or_default().insert(name);
    }
    let merge = |line| match split_service_line(line) {
        Some((_, text)) => {
            let names = Vec::from_iter(services.remove(text)?);
            let noun = if names.len() == 1 { "service" } else { "services" };
            Some(format!("{noun} {}: {text}", names.join(", ")))
        }
        None => Some(line.to_owned()),
    };
    lines.iter().map(String::as_str).filter_map(merge).collect()
}

/// Splits a line into the name of its service and the rest.
fn split_service_line(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("service ")?.split_once(": ")
}

/// Such as `services a, b and 5 more`.
fn format_service_list(names: &BTreeSet<&str>) -> String {
    match names.iter().collect::<Vec<_>>().as_slice() {
        [only] => format!("service {only}"),
        [first, second] => format!("services {first} and {second}"),
        [first, second, third] => format!("services {first}, {second} and {third}"),
        [first, second, more @ ..] => format!("services {first}, {second} and {} more", more.len()),
        [] => String::new(),
    }
}
