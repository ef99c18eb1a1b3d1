//! Owns `snapshot`: saves, lists and deletes snapshots, and reverts VMs to them.

use std::io::Write;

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

pub(super) async fn run(command: SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save { source, name } => {
            let snapshot = save(&source, &name).await?;
            let mib = snapshot.disk_bytes()? >> 20;
            let members = snapshot.members().join(" ");
            Ok(finish_output(writeln!(std::io::stdout(), "{name} {members} {mib} MiB")))
        }
        SnapshotCommand::Revert { names } => {
            let display = ProgressDisplay::new();
            super::for_each_vm(&names, |vm| {
                let sink = display.sink(vm.name());
                // The stages of a revert are too short to show.
                let notes = move |event| {
                    if matches!(event, Progress::Note(_)) {
                        sink(event);
                    }
                };
                async move {
                    if nested::is_test_vm(vm.name()) {
                        return nested::change_power(vm, PowerChange::Revert).await;
                    }
                    vm.revert_with_progress(notes).await
                }
            })
            .await
        }
        SnapshotCommand::Ls(args) => list(args.output),
        SnapshotCommand::Inputs { name, output } => {
            super::setup_inputs::run(name.as_deref(), output.output)
        }
        SnapshotCommand::Rm { names, force } => remove(&names, force).await,
    }
}

async fn save(source: &str, name: &str) -> Result<Snapshot, Error> {
    match find_vm(source) {
        Ok(vm) => {
            // A new login would take an emulated guest as long as the rest of its preparation.
            if let Err(e) = fleetbox::__private::reuse_connection(&vm) {
                log::info!("no kept connection is used: {}", e.report());
            }
            vm.snapshot(name).await
        }
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::HostUnreachable) => {
            match Cluster::find(&nested::resolve(source)) {
                Ok(cluster) => cluster.snapshot(name).await,
                Err(ambiguous) if ambiguous.kind() == ErrorKind::Conflict => Err(ambiguous),
                // The error about the VM suggests the most similar name of a VM or cluster.
                Err(_) => Err(e),
            }
        }
        Err(e) => Err(e),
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
    /// Why it cannot be used. Its members and its image are not known then.
    #[serde(skip_serializing_if = "Option::is_none")]
    unusable: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
}

fn list(format: Format) -> Outcome {
    let (mut rows, mut worst) = (Vec::new(), 0);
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
    Row {
        name: found.name.clone(),
        kind: if found.kind == UnusableKind::Golden { "golden" } else { "snapshot" },
        members: Vec::new(),
        cluster: None,
        image: String::new(),
        disk_bytes: found.disk_bytes,
        created_at: last_used_at.clone(),
        last_used_at,
        unusable: Some([vec![found.error.to_string()], found.error.causes()].concat().join(": ")),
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
        let failed =
            remove_one(name).await.err().filter(|e| !(force && e.kind() == ErrorKind::NotFound));
        worst = worst.max(report_errors(&failed));
    }
    Ok(worst)
}

/// Deletes a snapshot by its name, or a golden snapshot by at least the first 4 digits of its number.
async fn remove_one(name: &str) -> Result<(), Error> {
    let error = match Snapshot::find(name) {
        Ok(snapshot) => return snapshot.remove(),
        Err(ambiguous) if ambiguous.kind() == ErrorKind::Conflict => return Err(ambiguous),
        Err(error) => error,
    };
    let is_named = |own: &str, is_golden: bool| {
        own == name || is_golden && name.len() >= 4 && own.starts_with(name)
    };
    if let Some(found) =
        list_unusable(&KINDS)?.iter().find(|it| is_named(&it.name, it.kind == UnusableKind::Golden))
    {
        return found.remove().await;
    }
    let mut all = fleetbox::snapshots()?.into_iter().flatten();
    all.find(|it| is_named(it.name(), it.is_golden())).ok_or(error)?.remove()
}
