//! Saves running VMs as a snapshot.
//!
//! `save` creates the empty files, starts the snapshot helper in each guest (`guest_side`), and asks the holder to copy
//! memory, device state and disks into those files. It then writes the record. All of this happens in a temporary
//! directory that is renamed at the end, so a snapshot appears completely or not at all.
//!
//! Restoring is done by `launch`, which uses two functions here to link a snapshot's files into a fork.
//!
//! The *holder* is the process that runs the cluster's VMs. The *snapshot helper* is a program that is saved with the
//! guest, and gives each fork (a VM restored from the snapshot) its own identity.

use std::path::Path;
use std::time::SystemTime;

use super::{guest_side, maker};
use crate::base::erased::join::try_join_all;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{env, work};
use crate::control::client::Client;
use crate::disk::fixture::stored;
use crate::disk::kernel::given;
use crate::engine::prepare::{disk, extra_disk, layers};
use crate::engine::{keys, session};
use crate::model::plan::BootPlan;
use crate::model::record::{
    ImageStamp, Maker, SavedMember, SnapshotMemberId, SnapshotRecord, VmId, VmRecord,
};
use crate::model::saved::{SPARE_VARIABLES, SavePlan};
use crate::model::spec::Name;
use crate::ssh::Session;
use crate::store::paths::{ClusterPaths, MemberPaths, Paths, SavedPaths, SnapshotPaths};
use crate::store::snapshot::{FORMAT, digest};
use crate::store::whole::{StagingDir, create_staging_dir, make_private_dir, write_atomic};
use crate::store::{instance, moved, optional, record};
use crate::sys::nofollow;

/// A running VM to save.
pub(crate) struct SaveSource {
    pub record: VmRecord,
    pub session: Session,
}

/// One VM's part of a snapshot, before the holder has filled it.
struct PendingSave {
    /// The VM's directory in the unfinished snapshot.
    saved: SavedPaths,
    /// The file names of the root disk's layers, topmost first. The first one receives a copy of the VM's overlay.
    layers: Vec<String>,
    /// The token that the guest's helper expects in messages from the holder.
    token: String,
}

/// Saves VMs of one cluster as the user's snapshot `name`.
///
/// `sessions` are the caller's existing sessions to those VMs, if it has any. `whole_cluster` means that the VMs are
/// all of the cluster's members.
pub(crate) async fn save_named(
    paths: &Paths,
    vms: &[VmId],
    sessions: &[Session],
    whole_cluster: bool,
    name: &Name,
) -> Result<SnapshotRecord> {
    // The cache limit is only applied at the end, but an invalid value should fail before anything is saved.
    env::cache_bytes()?;
    let Some(first) = vms.first() else {
        return Err(Error::new(ErrorKind::NotFound, "the cluster has no members to save"));
    };
    let cluster = paths.cluster(&first.cluster);
    let target = paths.snapshot(name);
    if whole_cluster {
        // A member with an unreadable record is missing from `vms`. Fail rather than save the cluster without it.
        for member in record::members(&cluster)? {
            member?;
        }
    }

    let mut sources = Vec::new();
    for (index, vm) in vms.iter().enumerate() {
        let (record, session) = session::record_and_session(paths, vm, sessions.get(index))?;
        sources.push(SaveSource { record, session });
    }
    let cluster_name = whole_cluster.then(|| first.cluster.clone());
    // `false`: the user's sessions stay open.
    let snapshot = save(&cluster, sources, cluster_name, false, &target).await?;

    // Each VM remembers its latest snapshot, because a revert goes back to it.
    for vm in vms {
        let member = paths.member(vm);
        if let Some(record) = VmRecord::read(&member)? {
            let latest = SnapshotMemberId { snapshot: name.clone(), vm: record.name.clone() };
            VmRecord { snapshot: Some(latest), ..record }.write(&member)?;
        }
    }
    super::keep_within_budget(paths, target.dir())?;
    Ok(snapshot)
}

/// Saves VMs of one cluster, all at the same instant. They keep running afterwards.
///
/// `cluster_name` is set if the VMs are all of the cluster's members. `close_sessions` is for a caller that has the
/// only connections to the guests, as when a golden snapshot is saved.
pub(crate) async fn save(
    cluster: &ClusterPaths,
    sources: Vec<SaveSource>,
    cluster_name: Option<Name>,
    close_sessions: bool,
    target: &SnapshotPaths,
) -> Result<SnapshotRecord> {
    if target.record().exists() {
        return Err(name_taken_error(target));
    }
    let parent = target.dir().parent().unwrap_or(target.dir());
    make_private_dir(parent)?;
    let half_made = create_staging_dir(parent)?;
    let unfinished = SnapshotPaths::at(half_made.path().to_owned());

    let mut pending_saves = Vec::new();
    let mut save_plans = Vec::new();
    for SaveSource { record, .. } in &sources {
        let pending = prepare_member_dir(cluster, record, &unfinished)?;
        save_plans.push(save_plan(record, &pending));
        pending_saves.push(pending);
    }

    let client = Client::new(cluster.socket());
    let helpers_ready = start_helpers(&sources, &pending_saves);
    let boot_plans = if close_sessions {
        helpers_ready.await?;
        // A fork would inherit its end of each open connection, with nobody at the other end. If we close them now, the
        // guest ends the login once, while its memory is being copied, rather than again in every fork. The helpers may
        // need these sessions, so this case waits for them before the save begins.
        for source in &sources {
            source.session.close();
        }
        client.save(save_plans).await?
    } else {
        // Starting the helper is slow in an emulated guest, so the holder may already copy memory in the meantime.
        client.save_after(save_plans, helpers_ready).await?
    };

    let mut members = Vec::new();
    for ((source, pending), boot_plan) in sources.into_iter().zip(pending_saves).zip(boot_plans) {
        members.push(finish_member(cluster, &source.record, pending, &boot_plan, target).await?);
    }
    members.order_by_key(|member| member.record.index);

    let record = SnapshotRecord {
        format: FORMAT.newest,
        cluster: cluster_name,
        created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        members,
    };
    super::touch(&unfinished)?;
    record.write(&unfinished)?;
    commit(half_made, target)?;
    Ok(record)
}

/// Creates one VM's directory in the snapshot, with empty disks for the holder to fill and links to everything that
/// does not change.
fn prepare_member_dir(
    cluster: &ClusterPaths,
    record: &VmRecord,
    snapshot: &SnapshotPaths,
) -> Result<PendingSave> {
    check_can_be_saved(record)?;
    let saved = snapshot.member(&record.name);
    make_private_dir(saved.dir())?;
    let member = cluster.member(&record.name);
    // A fork also needs the caller's own kernel files, the cloud-init instance ID, and the extra disks. `added` gives
    // the paths of these files.
    given::link(&record.spec.kernel, &member.added(), &saved.added())?;
    instance::copy(&member.added(), &saved.added())?;
    for placed in &record.placed_disks {
        extra_disk::prepare_save(placed, &member.added(), &saved.added())?;
    }

    // The backend copies the VM's overlay into a new top layer, and may use the spare disk as it needs while it saves.
    let top_layer = layers::new_name()?;
    disk::create_for(record, &saved.layer(&top_layer))?;
    disk::create_for(record, &saved.spare())?;
    let layers = link_lower_layers(top_layer, record, &member, &saved)?;

    let token = guest_side::new_token(record.backend)?;
    Ok(PendingSave { saved, layers, token })
}

fn check_can_be_saved(record: &VmRecord) -> Result<()> {
    // A shared disk belongs to the cluster, so it counts even while it is detached from this VM.
    let disks =
        record.placed_disks.iter().filter(|placed| placed.is_attached() || placed.disk.shared);
    let Some(feature) = record.spec.unsavable(disks.map(|placed| &placed.disk)) else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Unsupported, format!("a VM with {feature} cannot be saved"))
        .vm(record.name.as_str())
        .hint("create the VM without that feature"))
}

/// Links the VM's existing layers into the snapshot. Returns the snapshot's whole chain, starting with `top_layer`.
fn link_lower_layers(
    top_layer: String,
    record: &VmRecord,
    member: &MemberPaths,
    saved: &SavedPaths,
) -> Result<Vec<String>> {
    let mut chain = vec![top_layer];
    for layer in &record.layers {
        link(&member.layer(layer), &saved.layer(layer))?;
        chain.push(layer.clone());
    }
    Ok(chain)
}

/// Tells the holder where to write one VM's state.
fn save_plan(record: &VmRecord, pending: &PendingSave) -> SavePlan {
    let PendingSave { saved, layers, token } = pending;
    SavePlan {
        vm: record.name.clone(),
        memory: saved.memory(),
        device: saved.device(),
        disk: saved.layer(&layers[0]),
        spare: saved.spare(),
        vmm_log: saved.vmm_log(),
        token: token.clone(),
        disks: record
            .attached_disks()
            .map(|placed| extra_disk::save_plan(placed, &saved.added()))
            .collect(),
        spare_tpm: record.spec.hardware.tpm.then(|| saved.spare_tpm()),
    }
}

/// Starts the snapshot helper in all guests concurrently.
async fn start_helpers(sources: &[SaveSource], pending_saves: &[PendingSave]) -> Result<()> {
    let mut starts = Vec::new();
    for (SaveSource { record, session }, PendingSave { token, .. }) in
        sources.iter().zip(pending_saves)
    {
        starts.push(async move {
            let started = guest_side::start(session, token, &record.mac, record.backend).await;
            started.map_err(|e| e.vm(record.name.as_str()))
        });
    }
    try_join_all(starts).await?;
    Ok(())
}

/// Completes one VM's directory after the holder has saved it, and returns its entry for the snapshot's record.
/// `boot_plan` is the plan that the VM is running with.
async fn finish_member(
    cluster: &ClusterPaths,
    record: &VmRecord,
    pending: PendingSave,
    boot_plan: &BootPlan,
    target: &SnapshotPaths,
) -> Result<SavedMember> {
    let PendingSave { saved, layers, token } = pending;
    remove_spare_files(record, &saved)?;
    store_fixtures(record, cluster.member(&record.name), saved.clone()).await?;
    // Each save adds a layer, and cloud-hypervisor can only open a limited number, so a long chain is merged.
    let layers =
        layers::shorten(&boot_plan.state_dir, &boot_plan.image, saved.dir(), layers).await?;

    // The stamp, digest and file sizes let a later restore detect damaged files. The login key lets it notice at once
    // that the guest would refuse its SSH key.
    Ok(SavedMember {
        layers,
        token,
        maker: maker::for_plan(boot_plan)?,
        memory: ImageStamp::of(&saved.memory())?,
        device_digest: digest(&saved.device())
            .map_err(|e| Error::io("read", &saved.device(), e))?,
        file_sizes: moved::file_sizes(saved.dir())?,
        login_key: Some(keys::login_key(target.state_dir(), record)?),
        record: record.clone(),
    })
}

/// Removes the files that the backend only needed while it was saving.
fn remove_spare_files(record: &VmRecord, saved: &SavedPaths) -> Result<()> {
    for placed in record.attached_disks() {
        optional::remove_file(&saved.added().spare(&placed.name))?;
    }
    optional::remove_file(&saved.spare())?;
    optional::remove_file(&saved.spare().with_extension(SPARE_VARIABLES))?;
    optional::remove_file(&saved.vmm_log())?;
    optional::remove_dir(&saved.spare_tpm())
}

/// Stores the drives of the VM's mounted fixtures in the snapshot.
async fn store_fixtures(record: &VmRecord, member: MemberPaths, saved: SavedPaths) -> Result<()> {
    let fixtures: Vec<_> = record.spec.mounted_fixtures().collect();
    work::run("write fixtures to the disk", move |_| {
        for fixture in fixtures {
            stored::save(&member.fixture(fixture), &saved.fixture(fixture))?;
        }
        Ok(())
    })
    .await
}

/// Stores only the root disk of a stopped VM, as the basis for *lean boots*, which skip systemd and cloud-init.
///
/// The result has the layout of a snapshot, but its memory and device files are empty, so it cannot be restored.
pub(crate) async fn save_disk(
    member: &MemberPaths,
    record: &VmRecord,
    maker: Maker,
    target: &SnapshotPaths,
) -> Result<()> {
    let half_made = create_staging_dir(target.dir().parent().unwrap_or(target.dir()))?;
    let unfinished = SnapshotPaths::at(half_made.path().to_owned());
    let saved = unfinished.member(&record.name);
    make_private_dir(saved.dir())?;

    let top_layer = layers::new_name()?;
    let overlay = member.disk();
    let copy = saved.layer(&top_layer);
    work::run("copy a disk", move |_| crate::disk::sparse::copy(&overlay, &copy)).await?;
    let layers = link_lower_layers(top_layer, record, member, &saved)?;
    write_atomic(&saved.memory(), b"")?;
    write_atomic(&saved.device(), b"")?;

    let members = vec![SavedMember {
        record: record.clone(),
        layers,
        token: String::new(),
        file_sizes: moved::file_sizes(saved.dir())?,
        login_key: Some(keys::login_key(target.state_dir(), record)?),
        maker,
        memory: ImageStamp::of(&saved.memory())?,
        device_digest: digest(&saved.device())
            .map_err(|e| Error::io("read", &saved.device(), e))?,
    }];
    let created_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let snapshot = SnapshotRecord { format: FORMAT.newest, cluster: None, created_at, members };
    super::touch(&unfinished)?;
    snapshot.write(&unfinished)?;
    commit(half_made, target)
}

/// Renames the finished directory to its final name. This fails if another process has taken that name meanwhile.
fn commit(half_made: StagingDir, target: &SnapshotPaths) -> Result<()> {
    match nofollow::rename(half_made.path(), target.dir()) {
        Ok(()) => {
            half_made.keep();
            Ok(())
        }
        Err(_) if target.dir().exists() => Err(name_taken_error(target)),
        Err(e) => Err(Error::io("create", target.dir(), e)),
    }
}

fn name_taken_error(target: &SnapshotPaths) -> Error {
    let name = target.dir().file_name().unwrap_or_default().to_string_lossy();
    Error::new(ErrorKind::Conflict, format!("there is already a snapshot named \"{name}\""))
        .hint(format!("choose another name, or run `fleetbox snapshot rm {name}` first"))
}

/// Puts a saved VM's fixture drives into the directory of its fork, `member`.
pub(crate) fn restore_fixtures(
    saved_member: &SavedMember,
    saved: &SavedPaths,
    member: &MemberPaths,
) -> Result<()> {
    for fixture in saved_member.record.spec.mounted_fixtures() {
        stored::restore(&saved.fixture(fixture), &member.fixture(fixture))?;
    }
    Ok(())
}

/// Hard-links a saved VM's layers into the directory of its fork, `member`. The fork's disk then stays intact even if
/// the snapshot is removed.
pub(crate) fn link_into_member(
    layers: &[String],
    saved: &SavedPaths,
    member: &MemberPaths,
) -> Result<()> {
    for layer in layers {
        link(&saved.layer(layer), &member.layer(layer))?;
    }
    Ok(())
}

fn link(from: &Path, to: &Path) -> Result<()> {
    nofollow::hard_link(from, to).map_err(|e| Error::io("link", from, e))
}
