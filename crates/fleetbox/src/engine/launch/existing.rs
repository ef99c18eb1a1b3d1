//! Handles a request's options when the VM already exists.
//!
//! The VM keeps the options that it was created with, and the user is told which requested ones are ignored. There are
//! two exceptions: a stricter egress policy is an error, and a VM whose first boot failed is recreated.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::context::Launch;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::egress::Egress;
use crate::model::record::VmRecord;
use crate::model::request::Origin;
use crate::model::spec::VmSpec;
use crate::store::paths::MemberPaths;
use crate::store::{lock, optional};

/// Longer values are left out of notes.
const VALUE_BYTES_MAX: usize = 200;

/// Whether the VM's first boot has failed, and nothing has used its disk since.
pub(super) fn was_never_up(member: &MemberPaths) -> bool {
    let changed = |path: PathBuf| path.symlink_metadata().and_then(|file| file.modified()).ok();
    // Older releases boot the VM without removing the marker, so it only counts if the disk is not newer.
    changed(member.first_boot_failed()).is_some_and(|marked| changed(member.disk()) <= Some(marked))
}

/// Removes a VM that was only kept for the console log of its failed first boot, if the request sets any options.
pub(super) async fn replace_failed(
    Launch { cluster, request, progress, .. }: &Launch,
) -> Result<()> {
    let name = &request.name;
    let member = cluster.member(name);
    if !was_never_up(&member) {
        return Ok(());
    }
    if request.given.is_empty() {
        progress.note(format!(
            "reusing the options of the VM's failed first boot; run `fleetbox rm {name}` to discard them"
        ));
        return Ok(());
    }
    let _cluster_lock = lock::lock(&cluster.lock(), || ()).await?;
    // Another start may have booted the VM while this one waited for the lock.
    if was_never_up(&member) {
        progress.note("recreating the VM with these options because its first boot failed");
        optional::remove_dir_atomically(member.dir())?;
    }
    Ok(())
}

/// Reports each requested option that is ignored. Fails if the VM's egress policy allows more than the requested one.
pub(super) fn compare(Launch { request, progress, .. }: &Launch, record: &VmRecord) -> Result<()> {
    let name = &record.name;
    let has = &record.spec;
    // `given` lists the options that the caller has set explicitly, so a mere default is never compared. Ignoring a
    // stricter egress policy would let the guest reach what the caller meant to block, so a note is not enough.
    if request.given.contains("egress") && !is_within(&has.egress, &request.spec.egress) {
        let has = &has.egress;
        let asked = &request.spec.egress;
        let message =
            format!("the VM already exists with egress {has} and cannot start with egress {asked}");
        return Err(Error::new(ErrorKind::Conflict, message).hint(format!(
            "run `fleetbox rm {name}` and create it again, or restrict the running VM with `fleetbox net egress \
             {name} {asked}`"
        )));
    }
    let has_ports = request.spec.host_ports.iter().all(|port| has.host_ports.contains(port));
    let [has, asked] = [has, &request.spec].map(settings);
    let differs = |(key, value): &(&String, &Value)| {
        // These differences need no note: `needs` is applied when the backend is chosen, a subset of the VM's host
        // ports is already open, and an empty list requests nothing.
        let is_met = *key == "needs" || *key == "host_ports" && has_ports || **value == json!([]);
        request.given.contains(*key) && !is_met && Some(*value) != has.get(*key)
    };
    let mut kept: Vec<String> = asked
        .iter()
        .filter(differs)
        .map(|(key, value)| describe_difference(key, has.get(key), value))
        .collect();
    if let Origin::Snapshot(of, _) = &request.origin {
        kept.push(format!("disk, not the disk from the snapshot {}", of.snapshot));
    }
    for what in kept {
        progress.note(format!(
            "{name} already exists and keeps its {what}; run `fleetbox rm {name}` first to change that"
        ));
    }
    Ok(())
}

/// Whether `outer` allows everything that `inner` does. This is conservative: list entries are compared for equality.
fn is_within(inner: &Egress, outer: &Egress) -> bool {
    match (inner, outer) {
        (Egress::Deny, _) | (_, Egress::Allow) => true,
        (Egress::Only(inner), Egress::Only(outer)) => inner.iter().all(|it| outer.contains(it)),
        _ => false,
    }
}

/// Flattens a spec into a map with the same keys as `StartRequest::given`, such as `kernel.initrd`.
fn settings(spec: &VmSpec) -> BTreeMap<String, Value> {
    let mut all: BTreeMap<String, Value> = json::from_value(&json!(spec)).unwrap_or_default();
    let groups = [
        ("kernel", json!(spec.kernel)),
        ("hardware", json!(spec.hardware)),
        ("user_data", json!(spec.user_data)),
    ];
    for (group, fields) in groups {
        all.remove(group);
        all.extend(
            fields
                .as_object()
                .into_iter()
                .flatten()
                .map(|(key, value)| (format!("{group}.{key}"), value.clone())),
        );
    }
    let fixtures = spec.fixtures.iter().map(|it| {
        format!(
            "{} at {}{}",
            it.host.display(),
            it.guest,
            if it.preserve_modes { " with modes" } else { "" }
        )
    });
    all.insert("fixtures".to_owned(), fixtures.collect());
    all
}

fn describe_difference(key: &str, has: Option<&Value>, asked: &Value) -> String {
    let shown = |value: Option<&Value>| {
        value.filter(|it| !it.is_null()).map_or("none".to_owned(), Value::to_string)
    };
    let has = shown(has);
    let asked = shown(Some(asked));
    // User data may contain passwords.
    if key.starts_with("user_data") || has.len().max(asked.len()) > VALUE_BYTES_MAX {
        return key.to_owned();
    }
    format!("{key} {has}, not {asked}")
}
