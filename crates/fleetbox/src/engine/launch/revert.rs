//! Reverts a running VM to its snapshot. The VM keeps its identity, and gets back the saved disks and memory.
//!
//! The VM is powered off, its directory is replaced, and a new VMM restores the memory. If this host or VMM is
//! incompatible with the saved memory, the VM boots from the saved disks instead.

use super::context::Launch;
use super::prepared::{PreparedLaunch, prepare};
use super::restore::{self, SavedVm};
use super::{admission, ready};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::control::client;
use crate::control::message::Outage;
use crate::disk::seed;
use crate::engine::choose::threads;
use crate::engine::prepare::disk;
use crate::engine::session;
use crate::model::plan::BootPlan;
use crate::model::record::{VmId, VmRecord};
use crate::model::request::StartRequest;
use crate::ssh::Session;
use crate::store::paths::{ClusterPaths, MemberPaths, Paths};
use crate::store::whole::create_staging_dir;
use crate::store::{lock, optional};
use crate::sys::nofollow;

/// Reverts the VM to the snapshot named in its record, and waits until it accepts a login.
pub(crate) async fn revert(
    paths: &Paths,
    request: StartRequest,
    progress: ProgressSink,
    session: Option<&Session>,
) -> Result<()> {
    let mut launch = Launch::new(paths, request, progress)?;
    let member = launch.member();
    let vm = VmId { cluster: launch.cluster.name()?, name: launch.request.name.clone() };
    let (record, session) = session::record_and_session(paths, &vm, session)?;
    let Some(of) = &record.snapshot else {
        return Err(Error::new(ErrorKind::NotFound, "the VM has no snapshot to revert to")
            .hint("save it first: `fleetbox snapshot save VM NAME`"));
    };
    let saved = restore::open_named(paths, of)?;
    // The VM stays on the running cluster's network.
    launch.request.network = Some(launch.client.status().await?.network);
    let PreparedLaunch { mut start, .. } = prepare(&mut launch, Some(&record)).await?;
    let Launch { request, cluster, client, progress, .. } = &launch;
    // `refusal` is the reason why the saved memory cannot be restored, if there is one.
    let mut refusal = saved.fit(&mut start).err();

    // An outage makes the holder (the process that runs the VM) cut the power, but keep what it needs to boot it again.
    let outage = client.outage(&request.name, Outage::Off).await?;
    // A failed restore makes the holder forget the outage, and it then ends the VM unless someone has a hold: an open
    // connection that keeps the VM running.
    let _kept = client.hold(Some(&request.name)).await.map_err(client::lost)?;
    // The block catches early returns, so that the outage is ended before any error is reported.
    let booted = async {
        // Other processes that start or remove the VM wait for this lock, and then find the VM running or stopped.
        let _cluster_lock = lock::lock(&cluster.lock(), || ()).await?;
        let record = replace_member_dir(cluster, &member, &record, &saved)?;
        // The saved guest may have another VM's host key. The restore installs this VM's own, which is stored in its
        // seed (the drive that configures the guest), so that clients still accept it.
        let key = seed::host_key_private_openssh(&member.seed())?;
        // The VM keeps its memory reservation, so it skips admission.
        let memory = paths.memory_of(&record.cluster, &record.name);
        let memory = memory.exists().then_some(memory);
        let turns = admission::turns(paths, &record.spec)?;
        let mut plan = BootPlan { memory, turns, ..start.plan(&record, &member)? };
        threads::limit(&mut plan).await;
        let accel = plan.accel;
        if refusal.is_none() {
            let restore = Some(Box::new(saved.restore(&record, key)));
            let restored = client.boot(BootPlan { restore, ..plan.clone() }).await;
            match restored.map_err(restore::classify_error) {
                // Format 1 cannot be fully checked in advance, so treat this like a failed check.
                Err(e) if saved.is_format_1 && e.kind() == ErrorKind::SnapshotUnusable => {
                    refusal = Some(e);
                }
                restored => restored?,
            }
        }
        if let Some(refusal) = &refusal {
            progress.note(restore::cold_boot_note(refusal));
            client.boot(plan).await?;
        }
        Ok::<_, Error>(accel)
    };
    let booted = booted.await;
    // If the VM is still off, ending the outage boots it from its disk.
    let outage_ended = outage.end().await;
    let accel = booted?;
    outage_ended?;
    let mut hold = client.hold(Some(&request.name)).await.map_err(client::lost)?;
    let limit = ready::boot_timeout(request.timeout, Some(accel))?;
    let readiness = ready::Readiness::of(request, &record, refusal.is_none());
    ready::wait_without_console(
        &request.name,
        &session,
        readiness,
        &mut hold,
        limit.least(),
        progress,
    )
    .await
}

/// Builds a new member directory with the snapshot's disks and the VM's identity, and swaps it in atomically.
fn replace_member_dir(
    cluster: &ClusterPaths,
    member: &MemberPaths,
    record: &VmRecord,
    saved: &SavedVm,
) -> Result<VmRecord> {
    // The record and the disks must match, so they are replaced together. A failure then leaves the old VM intact.
    let half_made = create_staging_dir(cluster.dir())?;
    let fresh = MemberPaths::at(half_made.path().to_owned());
    let layers = saved.member.layers.clone();
    let mut record = VmRecord { layers, placed_disks: saved.disks(), ..record.clone() };
    // The disk may have grown since.
    record.spec.disk_gib = saved.member.record.spec.disk_gib;
    disk::create_for(&record, &fresh.disk())?;
    saved.link_files(&fresh)?;
    // These files belong to this VM rather than to the snapshot, so they are carried over.
    for (from, to) in [
        (member.seed(), fresh.seed()),
        (member.known_hosts(), fresh.known_hosts()),
        (member.firmware_variables(), fresh.firmware_variables()),
    ] {
        optional::link(&from, &to)?;
    }
    record.write(&fresh)?;
    // The old directory ends up under the temporary name, and is removed when `half_made` is dropped.
    nofollow::exchange(fresh.dir(), member.dir())
        .map_err(|e| Error::io("create", member.dir(), e))?;
    Ok(record)
}
