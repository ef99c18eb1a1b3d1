//! Owns saving running VMs as a snapshot: preparing the guests, asking the holder to save, and writing the record.
//! A snapshot appears as a whole or not at all. This file must not restore a VM.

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
use crate::model::record::{
    ImageStamp, Maker, SavedMember, SnapshotOf, SnapshotRecord, VmId, VmRecord,
};
use crate::model::saved::{SPARE_VARIABLES, SavePlan};
use crate::model::spec::Name;
use crate::ssh::Session;
use crate::store::paths::{ClusterPaths, MemberPaths, Paths, SavedPaths, SnapshotPaths};
use crate::store::snapshot::{FORMAT, digest};
use crate::store::whole::{HalfMade, half_made_dir, make_private_dir, write_atomic};
use crate::store::{instance, moved, optional, record};
use crate::sys::nofollow;

/// One running VM that is to be saved.
pub(crate) struct SaveSource {
    pub record: VmRecord,
    pub session: Session,
}

/// Saves members under a name. `sessions` are those that the caller has to them.
pub(crate) async fn save_named(
    paths: &Paths,
    vms: &[VmId],
    sessions: &[Session],
    whole: bool,
    name: &Name,
) -> Result<SnapshotRecord> {
    env::cache_bytes()?;
    let Some(first) = vms.first() else {
        return Err(Error::new(ErrorKind::NotFound, "the cluster has no members to save"));
    };
    let (cluster, target) = (paths.cluster(&first.cluster), paths.snapshot(name));
    if whole {
        // No handle has a member whose record cannot be read, and the snapshot would lack it.
        record::members(&cluster)?.into_iter().try_for_each(|member| member.map(drop))?;
    }
    let source = |(place, vm)| {
        let (record, session) = session::reach(paths, vm, sessions.get(place))?;
        Ok(SaveSource { record, session })
    };
    let sources = vms.iter().enumerate().map(source).collect::<Result<_>>()?;
    let saved =
        save(&cluster, sources, whole.then(|| first.cluster.clone()), false, &target).await?;
    for member in vms.iter().map(|vm| paths.member(vm)) {
        // This is the snapshot that a revert goes back to.
        if let Some(record) = VmRecord::read(&member)? {
            let of = SnapshotOf { snapshot: name.clone(), vm: record.name.clone() };
            VmRecord { snapshot: Some(of), ..record }.write(&member)?;
        }
    }
    super::keep_within_budget(paths, target.dir()).map(|()| saved)
}

/// Saves the VMs, which all belong to one cluster, as they are at one instant. They keep running. `whole` is the
/// cluster if these are all its members. `alone` means that only the caller has connections to the guests, which are
/// closed then.
pub(crate) async fn save(
    cluster: &ClusterPaths,
    sources: Vec<SaveSource>,
    whole: Option<Name>,
    alone: bool,
    target: &SnapshotPaths,
) -> Result<SnapshotRecord> {
    if target.record().exists() {
        return Err(name_taken_error(target));
    }
    let parent = target.dir().parent().unwrap_or(target.dir());
    make_private_dir(parent)?;
    let half_made = half_made_dir(parent)?;
    let paths = SnapshotPaths::at(half_made.path().to_owned());
    let mut prepared = Vec::new();
    for source in &sources {
        prepared.push(prepare_member_dir(cluster, &source.record, &paths)?);
    }
    let tokens = sources
        .iter()
        .map(|it| guest_side::new_token(it.record.backend))
        .collect::<Result<Vec<_>>>()?;
    let plans = sources.iter().zip(&prepared).zip(&tokens);
    let plans = plans.map(|((source, layers), token)| {
        save_plan(&source.record, &paths.member(&source.record.name), layers, token)
    });
    let client = Client::new(cluster.socket());
    let helpers = start_helpers(&sources, &tokens);
    let running = if alone {
        helpers.await?;
        // A restored guest must not have one end of a connection whose other end is gone. The guest ends the login
        // while its memory is copied, which spares every fork that work.
        for source in &sources {
            source.session.close();
        }
        client.save(plans.collect()).await?
    } else {
        client.save_after(plans.collect(), helpers).await?
    };
    let mut members = Vec::new();
    for (((source, layers), token), plan) in
        sources.into_iter().zip(prepared).zip(tokens).zip(running)
    {
        let saved = paths.member(&source.record.name);
        remove_spare_files(&source.record, &saved)?;
        store_fixtures(&source.record, cluster.member(&source.record.name), saved.clone()).await?;
        let layers = layers::shorten(&plan.state_dir, &plan.image, saved.dir(), layers).await?;
        members.push(SavedMember {
            layers,
            token,
            maker: maker::of(&plan)?,
            memory: ImageStamp::of(&saved.memory())?,
            device_digest: digest(&saved.device())
                .map_err(|e| Error::io("read", &saved.device(), e))?,
            file_sizes: moved::file_sizes(saved.dir())?,
            login_key: Some(keys::login_key(target.state_dir(), &source.record)?),
            record: source.record,
        });
    }
    members.order_by_key(|member| member.record.index);
    let record = SnapshotRecord {
        format: FORMAT.newest,
        cluster: whole,
        created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        members,
    };
    super::touch(&paths)?;
    record.write(&paths)?;
    commit(half_made, target)?;
    Ok(record)
}

/// Stores the root disk of a stopped VM as a snapshot whose memory and device state are empty. It cannot be restored.
pub(crate) async fn save_disk(
    member: &MemberPaths,
    record: &VmRecord,
    maker: Maker,
    target: &SnapshotPaths,
) -> Result<()> {
    let half_made = half_made_dir(target.dir().parent().unwrap_or(target.dir()))?;
    let paths = SnapshotPaths::at(half_made.path().to_owned());
    let saved = paths.member(&record.name);
    make_private_dir(saved.dir())?;
    let top = layers::new_name()?;
    let disk = member.disk();
    let copy = saved.layer(&top);
    work::run("copy a disk", move |_| crate::disk::sparse::copy(&disk, &copy)).await?;
    record.layers.iter().try_for_each(|layer| link(&member.layer(layer), &saved.layer(layer)))?;
    write_atomic(&saved.memory(), b"")?;
    write_atomic(&saved.device(), b"")?;
    let members = vec![SavedMember {
        record: record.clone(),
        layers: std::iter::once(top).chain(record.layers.clone()).collect(),
        token: String::new(),
        file_sizes: moved::file_sizes(saved.dir())?,
        login_key: Some(keys::login_key(target.state_dir(), record)?),
        maker,
        memory: ImageStamp::of(&saved.memory())?,
        device_digest: digest(&saved.device())
            .map_err(|e| Error::io("read", &saved.device(), e))?,
    }];
    let created_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    super::touch(&paths)?;
    SnapshotRecord { format: FORMAT.newest, cluster: None, created_at, members }.write(&paths)?;
    commit(half_made, target)
}

/// Gives the snapshot its final name, unless that name is taken.
fn commit(half_made: HalfMade, target: &SnapshotPaths) -> Result<()> {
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

/// Makes the directory of one VM, with the empty disks that are filled while it is saved, and with the layers
/// below them. Returns the names of the VM's layers; the first one is still to be filled.
fn prepare_member_dir(
    cluster: &ClusterPaths,
    record: &VmRecord,
    paths: &SnapshotPaths,
) -> Result<Vec<String>> {
    // A shared disk is the cluster's, whether it is attached or not.
    let disks =
        record.placed_disks.iter().filter(|placed| placed.is_attached() || placed.disk.shared);
    if let Some(what) = record.spec.unsavable(disks.map(|placed| &placed.disk)) {
        return Err(Error::new(
            ErrorKind::Unsupported,
            format!("a VM with {what} cannot be saved"),
        )
        .vm(record.name.as_str())
        .hint("create the VM without that feature"));
    }
    let saved = paths.member(&record.name);
    make_private_dir(saved.dir())?;
    let member = cluster.member(&record.name);
    given::link(&record.spec.kernel, &member.added(), &saved.added())?;
    instance::copy(&member.added(), &saved.added())?;
    for placed in &record.placed_disks {
        extra_disk::prepare_save(placed, &member.added(), &saved.added())?;
    }
    let top = layers::new_name()?;
    disk::create_for(record, &saved.layer(&top))?;
    disk::create_for(record, &saved.spare())?;
    record.layers.iter().try_for_each(|layer| link(&member.layer(layer), &saved.layer(layer)))?;
    let below = record.layers.iter().cloned();
    Ok([top].into_iter().chain(below).collect())
}

/// Puts the drives of a saved VM into the directory of a VM that is made from it.
pub(crate) fn restore_fixtures(
    saved_member: &SavedMember,
    saved: &SavedPaths,
    member: &MemberPaths,
) -> Result<()> {
    let mut places = saved_member.record.spec.mounted_fixtures();
    places.try_for_each(|place| stored::restore(&saved.fixture(place), &member.fixture(place)))
}

async fn store_fixtures(record: &VmRecord, member: MemberPaths, saved: SavedPaths) -> Result<()> {
    let places: Vec<_> = record.spec.mounted_fixtures().collect();
    work::run("write fixtures to the disk", move |_| {
        places
            .into_iter()
            .try_for_each(|place| stored::save(&member.fixture(place), &saved.fixture(place)))
    })
    .await
}

/// Links the layers of a saved VM into the directory of a VM that is made from it. A layer is one file with a
/// name in each directory that needs it.
pub(crate) fn link_into_member(
    layers: &[String],
    saved: &SavedPaths,
    member: &MemberPaths,
) -> Result<()> {
    layers.iter().try_for_each(|layer| link(&saved.layer(layer), &member.layer(layer)))
}

fn link(from: &Path, to: &Path) -> Result<()> {
    nofollow::hard_link(from, to).map_err(|e| Error::io("link", from, e))
}

/// Starts the helper in all guests, each with its token.
async fn start_helpers(sources: &[SaveSource], tokens: &[String]) -> Result<()> {
    let mut starts = Vec::new();
    for (SaveSource { record, session }, token) in sources.iter().zip(tokens) {
        starts.push(async move {
            let started = guest_side::start(session, token, &record.mac, record.backend).await;
            started.map_err(|e| e.vm(record.name.as_str()))
        });
    }
    try_join_all(starts).await.map(drop)
}

fn save_plan(record: &VmRecord, saved: &SavedPaths, layers: &[String], token: &str) -> SavePlan {
    SavePlan {
        vm: record.name.clone(),
        memory: saved.memory(),
        device: saved.device(),
        disk: saved.layer(&layers[0]),
        spare: saved.spare(),
        vmm_log: saved.vmm_log(),
        token: token.to_owned(),
        disks: record
            .attached_disks()
            .map(|placed| extra_disk::save_plan(placed, &saved.added()))
            .collect(),
        spare_tpm: record.spec.hardware.tpm.then(|| saved.spare_tpm()),
    }
}

fn remove_spare_files(record: &VmRecord, saved: &SavedPaths) -> Result<()> {
    let spares = record.attached_disks().map(|placed| saved.added().spare(&placed.name));
    spares
        .chain([saved.spare(), saved.spare().with_extension(SPARE_VARIABLES), saved.vmm_log()])
        .try_for_each(|path| optional::remove_file(&path))?;
    optional::remove_dir(&saved.spare_tpm())
}
