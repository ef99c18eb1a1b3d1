//! Creates a new VM's directory, with its record, disks, cloud-init seed and pinned host key.
//!
//! The files are written to a temporary directory that is then renamed, so no process sees a partly created VM.
//!
//! A *fork* is a VM created from a snapshot. A *golden snapshot* is one that fleetbox caches after a first boot, so
//! that later VMs with the same configuration can be forks of it.

use std::time::SystemTime;

use super::context::Launch;
use super::restore::{self, SavedVm};
use super::{additions, fixtures, host_nic};
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::image::CachedImage;
use crate::engine::choose::select::Choice;
use crate::engine::prepare::disk;
use crate::engine::prepare::seed::{self, GuestOrigin};
use crate::engine::{images, keys};
use crate::model::agent::AgentState;
use crate::model::machine::Backend;
use crate::model::record::{ImageStamp, VmRecord};
use crate::model::request::{Forking, Origin, StartRequest};
use crate::model::saved::Restore;
use crate::model::spec::{VmSpec, is_default};
use crate::model::{address, nic};
use crate::ssh::keys::{KeyKind, KeyPair};
use crate::store::paths::{ClusterPaths, MemberPaths};
use crate::store::whole::{create_staging_dir, write_atomic};
use crate::store::{instance, place, record};
use crate::sys::nofollow;

const NEW_INSTANCE_NOTE: &str = "the snapshot comes from a VM of an earlier release, so cloud-init will configure \
    this fork again at its first reboot; to avoid that, create a VM from an image and save that one";

/// The image or snapshot from which a VM is created.
#[derive(Clone, Copy)]
pub(super) struct VmSource<'a> {
    pub image: &'a CachedImage,
    pub keys: KeyKind,
    pub saved: Option<&'a SavedVm>,
}

/// Creates the VM's directory atomically. Returns its record and, if its memory is to be restored, the restore
/// parameters.
pub(super) async fn create(
    launch: &Launch,
    choice: &Choice,
    VmSource { image, keys, saved }: VmSource<'_>,
) -> Result<(VmRecord, Option<Restore>)> {
    let Launch { paths, request, cluster, progress, undo_log, siblings, .. } = launch;
    let host_key = KeyPair::generate(keys, request.name.as_str())?;
    check_size(image, request.spec.disk_gib)?;
    let mut record = new_record(request, cluster, choice, (image, saved), &host_key)?;
    if let Some(saved) = saved {
        saved.record_origin(&mut record);
        // A fresh guest generates its own machine ID, but a fork would inherit the saved one.
        record.machine_id = Some(restore::new_machine_id()?);
    } else if launch.has_old_holder {
        record.set_agent(AgentState::Absent);
    }
    let half_made = create_staging_dir(cluster.dir())?;
    let member = MemberPaths::at(half_made.path().to_owned());
    let client_key = keys::installation_key(paths, keys)?;
    // A guest that was saved with mounted fixtures must get the same drives back. A golden snapshot's drives are empty
    // and unmounted, so its forks get freshly packed ones.
    let needs_packing = saved.is_none_or(|saved| !saved.has_fixtures());
    let fixtures = if needs_packing { record.spec.fixtures.clone() } else { Vec::new() };
    let make_files = async {
        if let Some(saved) = saved {
            return saved.link_files(&member);
        }
        images::layer::link(&image.layers, member.dir())?;
        additions::make(launch.sources(), &mut record, &member, progress).await
    };
    let pack_fixtures = async {
        if fixtures.is_empty() {
            return Ok(());
        }
        fixtures::pack((launch.sources(), &siblings.packed), &fixtures, &member).await
    };
    // Unpacking a kernel and packing its modules each take about a second, so they run concurrently. This is not
    // `try_join!`, because both must have finished before a failure removes their directory.
    let (made, packed) = tokio::join!(make_files, pack_fixtures);
    made.and(packed)?;
    additions::record_kernel_builds(launch.sources(), &record, &member)?;
    disk::create_for(&record, &member.disk())?;
    // A fork either restores the saved memory, or only boots from the saved disks.
    let boots = saved.is_some_and(|saved| saved.boots);
    let instance = GuestInstance::of(&record, saved)?;
    // cloud-init configures a guest once for each instance ID. A new guest's ID is stored, so that its forks can keep
    // it.
    match instance.origin {
        GuestOrigin::Image => instance::write(&member.added(), instance.id.clone())?,
        GuestOrigin::ForkAsNewInstance { .. }
            if record.backend.capabilities().guest && !record.is_lean() =>
        {
            progress.note(NEW_INSTANCE_NOTE);
        }
        _ => {}
    }
    write_seed(&record, &member, (&client_key, &host_key), &instance)?;
    // Only warn for the VM whose options the caller has just given: not for the temporary VM that becomes a golden
    // snapshot, which would repeat the warnings, nor for a fork of a named snapshot.
    if matches!(request.origin, Origin::Boot | Origin::Warm) {
        // The warnings are about the user data, so the instance ID and the keys can be left empty.
        for warning in seed::warnings(&seed_spec(&record, "", "", "")) {
            progress.note(warning);
        }
        super::mount_notes::note_colons(&record.spec, progress);
    }
    let known_host = keys::known_hosts_line(&[record.name.as_str()], &record.host_key);
    write_atomic(&member.known_hosts(), known_host.as_bytes())?;
    record.write(&member)?;
    // The marker makes the cleanup delete the VM if this process dies before the start ends, so it must be there before
    // the rename makes the VM visible. The argument says whether this boot runs user data, which cloud-init would not
    // resume after an interruption.
    undo_log.mark_unfinished(&member, saved.is_none() && !is_default(&record.spec.user_data))?;
    let target = cluster.member(&record.name);
    // VM names are unique across clusters, which the cluster lock alone cannot ensure.
    let _claim = place::claim(paths, &record.name, &record.cluster)?;
    nofollow::rename(half_made.path(), target.dir())
        .map_err(|e| Error::io("create", target.dir(), e))?;
    undo_log.note_created();
    if needs_packing {
        siblings.packed.note(&launch.sources().staged_fixtures(&record.spec.fixtures), &target);
    }
    // The directory has its final name now, so its guard must not delete it.
    half_made.keep();
    let restore =
        saved.filter(|_| !boots).map(|saved| saved.restore(&record, host_key.private_openssh()));
    let stays_in_past = matches!(request.origin, Origin::Snapshot(_, Forking::RestoreInPast));
    Ok((record, restore.map(|restore| Restore { stays_in_past, ..restore })))
}

/// Rejects a disk that is smaller than the one a derived image was built on, which the image's file systems fill.
fn check_size(image: &CachedImage, disk_gib: u32) -> Result<()> {
    if image.layers.is_empty() || u64::from(disk_gib) << 30 >= image.size_bytes {
        return Ok(());
    }
    let image_gib = image.size_bytes.div_ceil(1 << 30);
    Err(Error::new(
        ErrorKind::InvalidSpec,
        format!(
            "a {disk_gib} GiB disk is too small for the image {}, which was built on a {image_gib} GiB disk",
            image.reference
        ),
    )
    .hint(format!("use a disk of {image_gib} GiB or more, or build the image on a smaller disk")))
}

/// Builds the record, assigning the VM's index, addresses and network numbers. Rejects duplicate MAC addresses.
fn new_record(
    request: &StartRequest,
    cluster: &ClusterPaths,
    choice: &Choice,
    (image, saved): (&CachedImage, Option<&SavedVm>),
    host_key: &KeyPair,
) -> Result<VmRecord> {
    let members: Vec<_> = record::members(cluster)?.into_iter().flatten().collect();
    let index = free_index(&record::indices(cluster)?, request.index);
    let known = members.iter().flat_map(VmRecord::nics).map(|nic| (nic.network, nic.number));
    // A fork keeps the network numbers that it was saved with, where possible.
    let preferred = saved.map_or(&[][..], |saved| &saved.member.record.networks);
    let place = address::place(index)?;
    let record = VmRecord {
        name: request.name.clone(),
        cluster: cluster.name()?,
        index,
        address: place.address,
        mac: place.mac,
        host_mac: host_nic::mac(request, choice)?,
        networks: nic::numbers(known.collect(), &request.spec.nics, preferred)?,
        image_path: image.path.clone(),
        image_stamp: ImageStamp::of(&image.path)?,
        image_digest: image.digest.clone(),
        host_key: host_key.public_openssh(),
        layers: image.layer_names(),
        label: request.label.clone(),
        ephemeral: request.ephemeral,
        golden: request.origin == Origin::Golden,
        created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        ..VmRecord::described(&request.spec, choice.backend)?
    };
    let own = macs(&record);
    let duplicate = own.iter().enumerate().find(|(at, mac)| own[..*at].contains(mac));
    let shared = members.iter().flat_map(macs).find(|mac| own.contains(mac));
    match shared.or(duplicate.map(|(_, mac)| mac.clone())) {
        None => Ok(record),
        Some(mac) => Err(Error::new(
            ErrorKind::Conflict,
            format!("two NICs in the cluster have the MAC address {mac}"),
        )
        .vm(record.name.as_str())
        .hint("give each NIC a unique address")),
    }
}

fn macs(record: &VmRecord) -> Vec<String> {
    let extra = record.nics().into_iter().map(|nic| nic.mac);
    std::iter::once(record.mac.clone()).chain(extra).collect()
}

/// Returns the preferred index if it is free, else the lowest free one.
fn free_index(taken: &[usize], preferred: Option<usize>) -> usize {
    preferred.filter(|index| !taken.contains(index)).unwrap_or_else(|| record::lowest_free(taken))
}

/// The cloud-init instance ID of a new VM. A fork keeps its snapshot's ID, so that cloud-init does not configure it
/// again. A snapshot from an earlier release has no stored ID, so its forks get a new one.
struct GuestInstance {
    id: String,
    origin: GuestOrigin,
}

impl GuestInstance {
    fn of(record: &VmRecord, saved: Option<&SavedVm>) -> Result<Self> {
        let new_id = format!("{}-{}", record.name, record.created_at);
        let Some(saved) = saved else { return Ok(Self { id: new_id, origin: GuestOrigin::Image }) };
        Ok(match saved.instance_id()? {
            Some(id) => Self { id, origin: GuestOrigin::Fork },
            None => Self {
                id: new_id,
                origin: GuestOrigin::ForkAsNewInstance { boots_from_disk: saved.boots },
            },
        })
    }
}

/// Writes the cloud-init seed, or the init script of a lean boot.
fn write_seed(
    record: &VmRecord,
    member: &MemberPaths,
    (client_key, host_key): (&KeyPair, &KeyPair),
    instance: &GuestInstance,
) -> Result<()> {
    let authorized_key = client_key.public_openssh();
    let private = host_key.private_openssh();
    let spec = seed_spec(record, &instance.id, &authorized_key, &private);
    let spec = seed::SeedSpec { origin: instance.origin, ..spec };
    if record.spec.kernel.lean && record.backend.capabilities().guest {
        let id = record.machine_id.clone().map_or_else(restore::new_machine_id, Ok)?;
        // A lean boot skips systemd, so its init script has to start udev if the VM has non-standard devices.
        let has_devices = record.spec.all_disk_slots() > 0
            || record.spec.hardware.is_special()
            || !record.spec.hardware.qemu_args.is_empty();
        return seed::lean::write(&member.seed(), &spec, &id, has_devices);
    }
    seed::write(&member.seed(), &spec)
}

fn seed_spec<'a>(
    record: &'a VmRecord,
    instance_id: &'a str,
    authorized_key: &'a str,
    host_key_private_openssh: &'a str,
) -> seed::SeedSpec<'a> {
    seed::SeedSpec {
        instance_id,
        hostname: record.label().as_str(),
        user: &record.user,
        authorized_key,
        host_key_private_openssh,
        host_key_public: &record.host_key,
        mac: &record.mac,
        address: record.address,
        mtu: record.spec.mtu,
        nics: record.nics(),
        host_mac: record.host_mac.as_deref(),
        mounts: fixtures::all_mounts(&record.spec),
        ca_certificates: &record.spec.ca_certificates,
        proxy: record.spec.proxy.as_deref(),
        user_data: (*record.spec.user_data).clone(),
        is_labelled: record.label.is_some(),
        has_agent: record.agent.has_nic(),
        machine_id: record.machine_id.as_deref(),
        origin: GuestOrigin::Image,
    }
}

/// Renders the seed for this login key and user data, with placeholders for everything specific to one VM. The text is
/// hashed into the cache keys of golden snapshots and of the root disks that lean boots reuse.
pub(super) fn seed_shape(
    client_key: &KeyPair,
    VmSpec { user_data, .. }: &VmSpec,
) -> Result<String> {
    let spec = VmSpec { user_data: user_data.clone(), ..VmSpec::default() };
    let record = VmRecord::described(&spec, Backend::Qemu)?;
    let files = seed::render(&seed_spec(&record, "", &client_key.public_openssh(), ""));
    Ok(files.into_iter().map(|(_, text)| text).collect())
}
