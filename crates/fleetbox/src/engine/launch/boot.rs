//! Owns the part of a start that only one caller may do at a time: joining a VM that runs, or making and booting it
//! until its monitor runs. It must not wait for the guest.

use std::time::Instant;

use super::permit::StartPermit;
use super::plan::PlannedStart;
use super::prepared::{Prepared, keys_for, prepare};
use super::{
    Origin, StartRequest, additions, create, existing, fixtures, host_card, ready, restore, spawn,
};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Stage;
use crate::base::timeouts;
use crate::control::client::{self, Client, Hold};
use crate::control::message::MemberAction;
use crate::engine::choose::threads;
use crate::engine::keys;
use crate::holder::cleanup;
use crate::model::machine::{Accel, Backend, NetworkKind};
use crate::model::plan::BootPlan;
use crate::model::record::VmRecord;
use crate::model::saved::Restore;
use crate::model::spec::Name;
use crate::ssh::keys::KeyKind;
use crate::store::paths::{ClusterPaths, MemberPaths, Paths};
use crate::store::{lock, optional};

/// A machine whose monitor runs.
pub(super) struct RunningMachine {
    pub record: VmRecord,
    pub hold: Hold,
    /// How the monitor runs the guest; `None` if this call did not start the machine.
    pub accel: Option<Accel>,
    /// Whether the machine was restored from a snapshot instead of booted.
    pub restored: bool,
}

/// Joins the VM if it runs. Otherwise boots it, and makes it first if it does not exist.
pub(super) async fn boot_or_join(
    (paths, cluster, client): (&Paths, &ClusterPaths, &Client),
    request: &StartRequest,
    prepared: Option<Prepared>,
    permit: &mut StartPermit<'_>,
) -> Result<RunningMachine> {
    let member = cluster.member(&request.name);
    let alive = client.find().await?;
    if alive.is_none() {
        cleanup::sweep(cluster)?;
    }
    let known = VmRecord::read(&member)?;
    known.iter().try_for_each(|record| existing::compare(request, record))?;
    let mut members = alive.iter().flat_map(|status| &status.members);
    let running = members.find(|member| member.vm == request.name && member.running);
    if let (Some(running), Some(record)) = (running, &known) {
        request.trail.joins();
        let hold = client.hold(Some(&request.name)).await?;
        route_to_host(request, record, client).await?;
        // A paused guest would never answer.
        if running.paused {
            client.act(&request.name, MemberAction::Resume).await?;
        }
        request.progress.begin(Stage::Ssh);
        let record = record.clone();
        return Ok(RunningMachine { record, hold, accel: None, restored: false });
    }

    let is_new = known.is_none();
    if let Some(record) = &known {
        fixtures::check_known(paths, record)?;
        additions::check(paths, &record.spec)?;
        // A VM whose key cannot be read could not be reached.
        keys::installation_key(paths, KeyKind::of(&record.host_key))?;
    }
    let Prepared { request, image, start, saved } = match (&known, prepared) {
        (None, Some(prepared)) => prepared,
        (known, _) => prepare(paths, request, known.as_ref()).await?,
    };
    let request = &request;
    request.progress.begin(Stage::Prepare);
    let booted = async {
        let make = async {
            let spec = known.as_ref().map_or(&request.spec, |record| &record.spec);
            if !spec.fixtures.is_empty() {
                request.progress.begin(Stage::Pack);
            }
            if let Some(record) = known {
                if existing::was_never_up(&member) {
                    request.trail.retries();
                }
                optional::remove_file(&member.never_up())?;
                additions::renew(cluster, &record).await?;
                fixtures::renew(request, cluster, &record).await?;
                return Ok((record, None));
            }
            let from = create::VmSource {
                image: &image.0,
                keys: match &saved {
                    Some(saved) => KeyKind::of(&saved.member.record.host_key),
                    None => keys_for(&image, spec),
                },
                saved: saved.as_ref(),
            };
            create::create(paths, request, cluster, &start.choice, from).await
        };
        // The holder starts while the files are written.
        let held =
            hold_or_spawn(cluster, client, &request.name, (alive.is_some(), start.choice.network));
        let (held, made) = tokio::join!(biased; held, make);
        let ((record, restore), mut hold) = (made?, held?);
        // The holder lives and the member exists, so the caller's next start finds both.
        permit.let_next();
        route_to_host(request, &record, client).await?;
        let restored = restore.is_some();
        let vm = (&record, &member);
        let (accel, backend) =
            boot_until_alive((paths, client), request, &mut hold, vm, start, restore).await?;
        // The record names the backend that runs the VM now: the VM's capabilities and its snapshots depend on it.
        let is_other = record.backend != backend;
        let record = VmRecord { backend, ..record };
        if is_other {
            record.write(&member)?;
        }
        Ok::<_, Error>(RunningMachine { record, hold, accel: Some(accel), restored })
    };
    let booted = booted.await;
    if let Err(error) = &booted {
        if is_new {
            // The VM never ran. It is removed, so that a second try may have other options.
            optional::remove_whole_dir(member.dir())?;
        }
        if error.kind() == ErrorKind::SnapshotUnusable
            && let Some(saved) = saved
            && (request.origin == Origin::Warm || saved.is_of_format_1)
        {
            request.trail.fails_to_restore(saved.paths);
        }
        holder_ended(cluster, alive.is_some()).await;
    }
    booted
}

/// Lets the host reach the VM directly, if the caller asks for that.
async fn route_to_host(request: &StartRequest, record: &VmRecord, client: &Client) -> Result<()> {
    if host_card::is_asked(request, record.backend) {
        host_card::check(request, Some(record))
    } else if request.host_routable {
        client.route_to_host().await
    } else {
        Ok(())
    }
}

/// Waits for the end of a holder that was started only for a VM that failed to start: its directory must not be removed
/// while it lives. A holder that lived before has other members and goes on.
async fn holder_ended(cluster: &ClusterPaths, lived_before: bool) {
    if !lived_before {
        // If this takes longer, the holder's warden cleans up.
        let _ =
            tokio::time::timeout(timeouts::HOLDER_END, lock::lock(&cluster.holder_lock(), || ()))
                .await;
    }
}

/// Takes a hold on the living holder. If that holder has ended meanwhile, a new one is started.
async fn hold_or_spawn(
    cluster: &ClusterPaths,
    client: &Client,
    vm: &Name,
    (alive, network): (bool, NetworkKind),
) -> Result<Hold> {
    if alive {
        match client.hold(Some(vm)).await {
            Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => {}
            held => return held,
        }
    }
    // The connection that started the holder keeps it alive only until the VM has a hold of its own.
    let _holder = spawn::holder(cluster, network).await?;
    client.hold(Some(vm)).await.map_err(client::lost)
}

/// Boots or restores the machine, and returns how the monitor runs the guest, and which backend's monitor it is. A
/// monitor that cannot start gives way to the next backend. A booting guest that writes nothing on KVM is booted again with
/// emulation. A note says so.
async fn boot_until_alive(
    (paths, client): (&Paths, &Client),
    request: &StartRequest,
    hold: &mut Hold,
    (record, member): (&VmRecord, &MemberPaths),
    mut start: PlannedStart,
    restore: Option<Restore>,
) -> Result<(Accel, Backend)> {
    let restored = restore.is_some();
    let mut restore = restore.map(Box::new);
    loop {
        let mut plan = BootPlan { restore: restore.take(), ..start.plan(record, member)? };
        request.memory.iter().for_each(|granted| granted.give(&mut plan));
        threads::limit(&mut plan).await;
        request.trail.boots();
        let began = Instant::now();
        let (accel, backend, console) = (plan.accel, plan.backend, plan.console.clone());
        if restored {
            request.progress.begin(Stage::Restore);
        }
        match client.boot(plan).await {
            Ok(()) => {}
            Err(error) if restored => return Err(restore::unusable(error)),
            Err(error) => {
                let next = start.give_way(paths, &record.spec, error, &request.progress).await;
                start = next.inspect_err(|_| request.trail.loses_monitor())?;
                continue;
            }
        }
        request.memory.as_ref().map_or(Ok(()), |granted| granted.runs_under(hold))?;
        request.progress.begin(if restored { Stage::Ssh } else { Stage::Firmware });
        if restored || accel != Accel::Kvm || !ready::is_silent(hold, &console).await? {
            return Ok((accel, backend));
        }
        request.progress.note(format!(
            "the guest made no progress on KVM for {} s: trying again with emulation",
            began.elapsed().as_secs()
        ));
        client.act(&request.name, MemberAction::POWER_CUT).await?;
        start = start.emulated(&record.spec)?;
    }
}
