//! Owns what concerns several services of a Compose file: their names, who reaches whom, the order of their starts, and
//! storage that they cannot share.

use super::keys::ComposeProblems;
use super::service::ComposeService;
use super::storage::StorageUse;
use crate::container::spec::{DependsCondition, ServiceDependency, ServicePeer};
use crate::model::spec::Name;
use crate::model::spec::label_of;

/// Completes each service's container. Returns the VM labels, in the order of the services.
pub(super) fn link(services: &mut [ComposeService], problems: &ComposeProblems) -> Vec<Name> {
    let mut problems = problems.borrow_mut();
    let mut labels: Vec<Name> = Vec::new();
    for (place, service) in services.iter().enumerate() {
        let name = &service.name;
        match Name::new(&label_of(name)) {
            Ok(label) if labels.contains(&label) => {
                problems
                    .push(format!("service {name}: another service also gets the VM name {label}"));
            }
            Ok(label) => labels.push(label),
            Err(e) => problems.push(format!("service {name}: {}", e.message())),
        }
        problems
            .extend(services[..place].iter().filter_map(|other| shared_storage(service, other)));
    }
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

/// Each VM would get storage of its own, so one service would never see what the other one writes.
fn shared_storage(service: &ComposeService, other: &ComposeService) -> Option<String> {
    let conflict = |own: &StorageUse, theirs: &StorageUse| match (own, theirs) {
        (StorageUse::Volume(own), StorageUse::Volume(theirs)) if own == theirs => {
            Some(format!("the volume {own}; give each service its own"))
        }
        (
            StorageUse::Bind { host, is_read_only },
            StorageUse::Bind { host: their_host, is_read_only: is_theirs_read_only },
        ) if (host.starts_with(their_host) || their_host.starts_with(host))
            && !(*is_read_only && *is_theirs_read_only) =>
        {
            Some(format!(
                "the writable path {}; add `:ro` to both if neither writes to it",
                host.display()
            ))
        }
        _ => None,
    };
    let shared = service
        .storage
        .iter()
        .find_map(|own| other.storage.iter().find_map(|theirs| conflict(own, theirs)))?;
    Some(format!("services {} and {}: `volumes` cannot share {shared}", other.name, service.name))
}
