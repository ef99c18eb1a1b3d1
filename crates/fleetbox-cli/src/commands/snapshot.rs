//! `fleetbox snapshot` saves, lists and deletes snapshots, and reverts VMs to them.
//!
//! Besides the user's named snapshots there are *golden snapshots*, which fleetbox takes by itself after the first boot
//! of a VM configuration. Their names are generated IDs. A snapshot of either kind is *unusable* if it is stored but
//! cannot be restored. It can then only be listed and deleted.

use std::collections::BTreeSet;
use std::io::Write;

use fleetbox::__private::new_error;
use fleetbox::{Cluster, Error, ErrorKind, Progress, Snapshot, Unusable, UnusableKind};
use serde::Serialize;

use super::{finish_output, list_unusable, report_errors, without_unreachable_hosts};
use crate::args::Format;
use crate::args::snapshot::SnapshotCommand;
use crate::harness::nested::{self, find_vm};
use crate::harness::protocol::PowerChange;
use crate::progress::ProgressDisplay;
use crate::{Outcome, render, report};

const KINDS: [UnusableKind; 2] = [UnusableKind::Snapshot, UnusableKind::Golden];
/// A golden snapshot's ID can be abbreviated to this many characters.
const ID_PREFIX_MIN: usize = 4;

pub(super) async fn run(command: SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save { source, name } => {
            let snapshot = save(&source, &name).await?;
            let mib = snapshot.disk_bytes()? >> 20;
            let members = snapshot.members().join(" ");
            Ok(finish_output(writeln!(std::io::stdout(), "{name} {members} {mib} MiB")))
        }
        SnapshotCommand::Revert { names } => revert(&names).await,
        SnapshotCommand::Ls(args) => list(args.output),
        SnapshotCommand::Inputs { name, output } => {
            super::setup_inputs::run(name.as_deref(), output.output)
        }
        SnapshotCommand::Rm { names, force } => remove(&names, force).await,
    }
}

async fn revert(names: &[String]) -> Outcome {
    let display = ProgressDisplay::new();
    super::for_each_vm(names, |vm| {
        let sink = display.sink(vm.name());
        // The stages of a revert are too short to show.
        let show_notes = move |event| {
            if matches!(event, Progress::Note(_)) {
                sink(event);
            }
        };
        async move {
            // Inside `fleetbox test`, that process owns the test's VMs, so ask it for the revert.
            if nested::is_test_vm(vm.name()) {
                return nested::change_power(vm, PowerChange::Revert).await;
            }
            vm.revert_with_progress(show_notes).await
        }
    })
    .await
}

/// Takes a snapshot of the VM named `source` or, if there is no such VM, of the cluster with that name.
async fn save(source: &str, name: &str) -> Result<Snapshot, Error> {
    let vm_error = match find_vm(source) {
        Ok(vm) => {
            // Use the SSH connection that an earlier command has left open, if any. In an emulated guest, a new login
            // takes as long as all the other preparation for the snapshot.
            if let Err(e) = fleetbox::__private::reuse_connection(&vm) {
                log::info!("no kept connection is used: {}", e.report());
            }
            return vm.snapshot(name).await;
        }
        // While one of several hosts is down, a name that the others lack gives `HostUnreachable` instead of
        // `NotFound`. It may still be the name of a cluster on a host that answers.
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::HostUnreachable) => e,
        Err(e) => return Err(e),
    };

    match Cluster::find(&nested::resolve(source)) {
        Ok(cluster) => cluster.snapshot(name).await,
        // Several hosts have a cluster with this name.
        Err(ambiguous) if ambiguous.kind() == ErrorKind::Conflict => Err(ambiguous),
        // Prefer the error about the VM, because its hint suggests similar names of both VMs and clusters.
        Err(_) => Err(vm_error),
    }
}

/// A row of `snapshot ls -o json`.
#[derive(Serialize)]
struct Row {
    name: String,
    kind: &'static str,
    members: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    image: String,
    disk_bytes: u64,
    created_at: String,
    last_used_at: String,
    /// Why the snapshot cannot be used. Its members and image are then unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    unusable: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
}

fn list(format: Format) -> Outcome {
    let mut rows = Vec::new();
    let mut worst = 0;
    for snapshot in without_unreachable_hosts(fleetbox::snapshots()?) {
        match snapshot.and_then(|snapshot| snapshot_row(&snapshot)) {
            Ok(row) => rows.push(row),
            Err(error) => worst = worst.max(report_errors([&error])),
        }
    }
    rows.extend(list_unusable(&KINDS)?.iter().map(unusable_row));
    if rows.is_empty() && worst == 0 {
        report::note("no snapshots; `fleetbox snapshot save NAME SNAPSHOT` creates one");
    }
    let code = finish_output(match format {
        Format::Json => render::json(&rows),
        Format::Text if rows.is_empty() => Ok(()),
        Format::Text => print_table(&rows),
    });
    Ok(worst.max(code))
}

fn snapshot_row(snapshot: &Snapshot) -> Result<Row, Error> {
    Ok(Row {
        name: snapshot.name().to_owned(),
        kind: if snapshot.is_golden() { "golden" } else { "snapshot" },
        members: snapshot.members().into_iter().map(str::to_owned).collect(),
        cluster: snapshot.cluster().map(str::to_owned),
        image: snapshot.image().into_owned(),
        disk_bytes: snapshot.disk_bytes()?,
        created_at: snapshot.created_at().to_owned(),
        last_used_at: humantime::format_rfc3339_seconds(snapshot.last_used()).to_string(),
        unusable: None,
        host: snapshot.host(),
    })
}

fn unusable_row(found: &Unusable) -> Row {
    let last_used_at = humantime::format_rfc3339_seconds(found.last_used).to_string();
    let mut reasons = vec![found.error.to_string()];
    reasons.extend(found.error.causes());
    Row {
        name: found.name.clone(),
        kind: if found.kind == UnusableKind::Golden { "golden" } else { "snapshot" },
        members: Vec::new(),
        cluster: None,
        image: String::new(),
        disk_bytes: found.disk_bytes,
        created_at: last_used_at.clone(),
        last_used_at,
        unusable: Some(reasons.join(": ")),
        host: found.host(),
    }
}

fn print_table(rows: &[Row]) -> std::io::Result<()> {
    render::rows_with_hosts(
        &["NAME", "KIND", "IMAGE", "MIB", "AGE", "USED", "MEMBERS"],
        rows.iter().map(|row| {
            let members = if row.kind == "golden" { "-".to_owned() } else { row.members.join(" ") };
            vec![
                row.name.clone(),
                match row.unusable {
                    Some(_) => format!("{} {}", render::UNUSABLE, row.kind),
                    None => row.kind.to_owned(),
                },
                row.image.clone(),
                (row.disk_bytes >> 20).to_string(),
                render::age(&row.created_at),
                render::age(&row.last_used_at),
                members,
                row.host.clone().unwrap_or_default(),
            ]
        }),
    )
}

/// Deletes snapshots. With `force`, snapshots that do not exist are ignored.
async fn remove(names: &[String], force: bool) -> Outcome {
    let mut worst = 0;
    for name in names {
        match remove_one(name).await {
            Ok(()) => {}
            Err(error) if force && error.kind() == ErrorKind::NotFound => {}
            Err(error) => worst = worst.max(report_errors([&error])),
        }
    }
    Ok(worst)
}

/// Deletes a snapshot by its name, or a golden snapshot by the beginning of its ID.
async fn remove_one(name: &str) -> Result<(), Error> {
    let lookup_error = match Snapshot::find(name) {
        Ok(snapshot) => return snapshot.remove(),
        // Several hosts have a snapshot with this name. The search below would delete an arbitrary one.
        Err(ambiguous) if ambiguous.kind() == ErrorKind::Conflict => return Err(ambiguous),
        Err(error) => error,
    };

    // `Snapshot::find` knows neither unusable snapshots nor abbreviated IDs, so search the listings for those.
    let is_match = |candidate: &str, is_golden: bool| {
        let is_abbreviation = name.len() >= ID_PREFIX_MIN && candidate.starts_with(name);
        candidate == name || (is_golden && is_abbreviation)
    };
    let mut unusable = list_unusable(&KINDS)?;
    unusable.retain(|found| is_match(&found.name, found.kind == UnusableKind::Golden));
    let mut usable: Vec<_> = fleetbox::snapshots()?.into_iter().flatten().collect();
    usable.retain(|found| is_match(found.name(), found.is_golden()));

    let mut matches: BTreeSet<&str> = usable.iter().map(Snapshot::name).collect();
    matches.extend(unusable.iter().map(|found| found.name.as_str()));
    if matches.len() > 1 && !matches.contains(name) {
        let ids = Vec::from_iter(matches).join(", ");
        let message = format!("several golden snapshots begin with {name}: {ids}");
        return Err(new_error(ErrorKind::Conflict, message, Some("use a longer part of the ID")));
    }

    if let Some(found) = unusable.into_iter().next() {
        return found.remove().await;
    }
    usable.into_iter().next().ok_or(lookup_error)?.remove()
}
