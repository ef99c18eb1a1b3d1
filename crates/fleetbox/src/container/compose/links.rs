//! Connects the translated services of a Compose file: it assigns their VM labels (short host names), works out by
//! which names they reach each other, and records their start order.
//!
//! Each service runs in its own VM, so services cannot share volumes, writable host paths or network namespaces. This
//! file reports each attempt to do so as a problem.
//!
//! A network file system could share a volume, but its durability would differ from what the service has in production.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::keys::ComposeProblems;
use super::service::ComposeService;
use super::storage::StorageUse;
use crate::container::spec::{DependsCondition, MountSource, ServiceDependency, ServicePeer};
use crate::model::spec::Name;
use crate::model::spec::label_of;

const OWN_VM_REASON: &str = "because each service runs in its own VM";
/// Directory names that suggest configuration files.
const CONFIGURATION_NAMES: [&str; 6] =
    ["conf", "conf.d", "config", "configs", "configuration", "etc"];

/// Adds the peers and dependencies to each service's container, and records what the services cannot share. Returns the
/// VM labels, in the order of the services.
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
    // If a service got no label, the two lists no longer line up. The file is rejected anyway.
    if labels.len() < services.len() {
        return labels;
    }

    // Each service is updated from all the others, so read those from a copy.
    let all = services.to_vec();
    for service in services {
        for (other, label) in all.iter().zip(&labels) {
            let names = names_seen_by(service, other);
            let settings = &mut service.container.service;
            // Every service is a peer, including this one, whose own names must resolve too. A peer that shares no
            // network gets no names, which tells the guest to block traffic to it.
            settings.peers.push(ServicePeer {
                label: label.clone(),
                names,
                // The container name that Compose generates. It is not in `names`, because those are part of the digest
                // that existing VMs have stored.
                default_name: other.default_name.clone(),
            });
            if let Some(condition) = service.depends_on.get(&other.name) {
                settings
                    .depends_on
                    .push(ServiceDependency { label: label.clone(), condition: *condition });
            }
            // An exit is normally a failure. But if another service waits for this one to complete, this one is a job,
            // which is expected to run once and exit.
            if other.depends_on.get(&service.name) == Some(&DependsCondition::Completed) {
                service.container.is_job = true;
            }
        }
    }
    labels
}

/// Returns the names by which `service` can reach `other`. The list is empty if they share no network.
fn names_seen_by(service: &ComposeService, other: &ComposeService) -> Vec<String> {
    let shared =
        other.networks.iter().filter(|(network, _)| service.networks.contains_key(*network));
    let mut names: Vec<String> = Vec::new();
    for name in shared.flat_map(|(_, names)| names) {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    if names.is_empty() {
        return names;
    }

    // An entry `SERVICE:ALIAS` in `links` adds a name that only this service sees.
    for link in &service.links {
        if let Some((linked, alias)) = link.split_once(':')
            && linked == other.name
        {
            names.push(alias.to_owned());
        }
    }
    names
}

/// Makes a configuration directory read-only if several services bind it writable. Returns a warning for each
/// directory.
///
/// Shared writable paths are normally rejected, but such a mount usually just lacks `:ro`. A service that does write
/// there then gets an error, instead of making a change that the others would never see.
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

    // Update both the records that the check for shared storage reads, and the mounts themselves.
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

/// Whether the directory is named like a configuration directory and contains something. An empty one is presumably
/// meant to be filled by a service, so it must stay writable.
fn holds_configuration(directory: &Path) -> bool {
    CONFIGURATION_NAMES.iter().any(|name| directory.ends_with(name))
        && directory.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

/// Returns a problem for each volume or writable path that several services use. Each VM would get its own copy, so one
/// service would never see what another one writes.
fn shared_storage_problems(services: &[ComposeService]) -> Vec<String> {
    // Group the services by conflict, so that each conflict takes one line however many services it involves.
    let mut users: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for (index, service) in services.iter().enumerate() {
        for other in &services[..index] {
            for own in &service.storage {
                for conflict in
                    other.storage.iter().filter_map(|theirs| storage_conflict(own, theirs))
                {
                    users.entry(conflict).or_default().extend([service.name.as_str(), &other.name]);
                }
            }
        }
    }

    let mut problems = Vec::new();
    for (conflict, names) in users {
        problems
            .push(format!("{}: `volumes` cannot share {conflict}", format_service_list(&names)));
    }
    problems
}

/// Describes the storage that two uses would share, if any. The text completes "cannot share ...".
fn storage_conflict(own: &StorageUse, theirs: &StorageUse) -> Option<String> {
    match (own, theirs) {
        (StorageUse::Volume(own), StorageUse::Volume(theirs)) if own == theirs => {
            Some(format!("the volume {own}, {OWN_VM_REASON}; give each its own volume"))
        }
        (
            StorageUse::Bind { host, is_read_only },
            StorageUse::Bind { host: their_host, is_read_only: is_theirs_read_only },
        ) => {
            let overlaps = host.starts_with(their_host) || their_host.starts_with(host);
            if !overlaps {
                return None;
            }
            let writable = match (is_read_only, is_theirs_read_only) {
                (true, true) => return None,
                (true, false) => their_host,
                (false, true) => host,
                // Name the outer path, which sorts first.
                (false, false) => host.min(their_host),
            };
            let writable = writable.display();
            Some(format!(
                "the writable path {writable}, {OWN_VM_REASON}; add `:ro` if none writes to it"
            ))
        }
        _ => None,
    }
}

/// Returns one problem for all services that ask for the network namespace of the host or of another container.
fn shared_network_problem(services: &[ComposeService]) -> Option<String> {
    let sharing = services.iter().filter(|service| service.shares_network);
    let names: BTreeSet<_> = sharing.map(|service| service.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "{}: `network_mode` cannot share a network namespace, {OWN_VM_REASON}; use service names and `ports`",
        format_service_list(&names)
    ))
}

/// Merges lines that report the same problem for different services, as in `services a, b: ...`. Large files often
/// repeat an unsupported key in every service.
pub(super) fn merge_repeated_problems(lines: &[String]) -> Vec<String> {
    let mut services_by_problem: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, problem) in lines.iter().filter_map(|line| split_service_line(line)) {
        services_by_problem.entry(problem).or_default().insert(name);
    }

    let mut merged = Vec::new();
    for line in lines {
        let Some((_, problem)) = split_service_line(line) else {
            merged.push(line.clone());
            continue;
        };
        // The first line with a problem lists all its services. Removing the entry makes the later lines disappear.
        let Some(names) = services_by_problem.remove(problem) else { continue };
        let names: Vec<_> = names.into_iter().collect();
        let noun = if names.len() == 1 { "service" } else { "services" };
        merged.push(format!("{noun} {}: {problem}", names.join(", ")));
    }
    merged
}

/// Splits `service NAME: PROBLEM` into the name and the problem. Returns `None` for any other line.
fn split_service_line(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("service ")?.split_once(": ")
}

/// Formats names for a message, as in `services a, b and 5 more`.
fn format_service_list(names: &BTreeSet<&str>) -> String {
    match names.iter().collect::<Vec<_>>().as_slice() {
        [only] => format!("service {only}"),
        [first, second] => format!("services {first} and {second}"),
        [first, second, third] => format!("services {first}, {second} and {third}"),
        [first, second, more @ ..] => format!("services {first}, {second} and {} more", more.len()),
        [] => String::new(),
    }
}
