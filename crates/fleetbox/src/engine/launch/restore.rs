//! Opens a VM in a snapshot, checks that this host can restore it, and provides a fork's files and new identity.
//!
//! A *fork* is a VM created from a snapshot. The holder, the process that runs the cluster's VMs, performs the restore
//! itself, from the `Restore` parameters that are built here.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::plan::PlannedStart;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::boot::IDENTITY_HINT;
use crate::disk::fixture;
use crate::disk::kernel::given;
use crate::engine::prepare::extra_disk;
use crate::engine::{keys, snapshot};
use crate::model::address;
use crate::model::disk::PlacedDisk;
use crate::model::machine::Accel;
use crate::model::record::{SavedMember, SnapshotMemberId, SnapshotRecord, VmRecord};
use crate::model::saved::{Identity, NicIdentity, Restore};
use crate::model::spec::Name;
use crate::store::instance;
use crate::store::lock::{self, Lock};
use crate::store::paths::{MemberPaths, Paths, SavedPaths, SnapshotPaths};
use crate::sys::random;

/// One VM in a snapshot. A shared lock on its memory file prevents the snapshot's removal while this value exists.
pub(crate) struct SavedVm {
    pub paths: SnapshotPaths,
    pub member: SavedMember,
    /// The snapshot's name, if it has one.
    pub of: Option<SnapshotMemberId>,
    /// Whether the snapshot uses format 1, where only attempting a restore shows whether the virtual hardware matches.
    pub is_format_1: bool,
    /// Whether the fork boots from the saved disks instead of restoring the saved memory.
    pub boots: bool,
    /// The addresses of the snapshot's other members. The guest keeps its connections to them open.
    fellows: Vec<Ipv4Addr>,
    /// The name that the VM had when it was saved. The other saved VMs know it by that name.
    alias: Option<Name>,
    _memory_lock: Lock,
}

impl SavedVm {
    /// Opens the VM `vm` of that snapshot, and marks the snapshot as used.
    pub(super) fn open(
        paths: SnapshotPaths,
        record: SnapshotRecord,
        vm: &Name,
        of: Option<SnapshotMemberId>,
    ) -> Result<Self> {
        let addresses =
            record.members.iter().map(|member| (&member.record.name, member.record.address));
        let others = addresses.filter(|(name, _)| *name != vm);
        let fellows = others.map(|(_, address)| address).collect();
        // A VM that was saved alone has no peers that remember its name.
        let alias = (record.members.len() > 1).then(|| vm.clone());
        let Some(member) = record.members.into_iter().find(|m| m.record.name == *vm) else {
            return Err(Error::new(
                ErrorKind::NotFound,
                format!("no VM named \"{vm}\" in the snapshot"),
            ));
        };
        let saved = paths.member(vm);
        member.check(&saved)?;
        check_login_key(&paths, &member)?;
        let Some(memory_lock) = lock::try_share(&saved.memory())? else {
            return Err(Error::new(
                ErrorKind::SnapshotUnusable,
                format!("the saved VM {} is being removed", saved.dir().display()),
            )
            .hint("save the snapshot again"));
        };
        snapshot::touch(&paths)?;
        let is_format_1 = record.format == 1;
        Ok(Self {
            paths,
            member,
            of,
            is_format_1,
            boots: false,
            fellows,
            alias,
            _memory_lock: memory_lock,
        })
    }

    /// Like [`Self::check`], but first gives the start the QEMU bug workaround with which the VM was saved. A
    /// workaround changes the virtual hardware, so a fork must keep it, even if a new VM would get another.
    pub(super) fn fit(&self, start: &mut PlannedStart) -> Result<()> {
        let mut as_saved = start.clone();
        as_saved.workaround = start.workaround_of(&self.member.record, &self.member.maker)?;
        self.check(&as_saved)?;
        *start = as_saved;
        Ok(())
    }

    /// Checks that the planned VMM, virtual hardware and host match those that saved the VM.
    pub(super) fn check(&self, start: &PlannedStart) -> Result<()> {
        // A *maker* describes those three. `current` is the one that would be recorded if this start saved the same VM.
        let mut current = start.maker(&self.member.record)?;
        if self.is_format_1 {
            // Format 1 has no comparable hash of the hardware, so copy the saved value to take it out of the
            // comparison.
            current.machine.clone_from(&self.member.maker.machine);
            // That format says nothing about the host of an emulated VM.
            if start.choice.accel == Accel::Tcg {
                current.host.clear();
            }
        }
        let Some(why) = current.differs(&self.member.maker) else { return Ok(()) };
        let name = self.of.as_ref().map_or("a snapshot", |of| of.snapshot.as_str());
        Err(Error::new(ErrorKind::SnapshotUnusable, format!("cannot restore {name}"))
            .because(&why)
            .hint("restore it on the host where it was saved, or save it again on this host"))
    }

    /// Adds the snapshot's name, agent, layers and extra disks to a fork's record, and the saved VM's names as aliases.
    pub(super) fn record_origin(&self, record: &mut VmRecord) {
        record.set_agent(self.member.record.agent);
        record.layers.clone_from(&self.member.layers);
        record.placed_disks = self.disks();
        record.snapshot.clone_from(&self.of);
        let alias = self.alias.iter().filter(|alias| **alias != record.name);
        // The other members may know it by its label.
        let label = self.member.record.label.iter();
        let label =
            label.filter(|label| self.alias.is_some() && Some(*label) != record.label.as_ref());
        record.aliases.extend(alias.chain(label).cloned());
    }

    /// The layers below the VM's disk. The first one is the saved disk.
    pub(super) fn layers(&self) -> Vec<PathBuf> {
        let saved = self.member_paths();
        self.member.layers.iter().map(|layer| saved.layer(layer)).collect()
    }

    /// The cloud-init instance that forks continue. `None` if an earlier release has configured the guest.
    pub(super) fn instance_id(&self) -> Result<Option<String>> {
        instance::read(&self.member_paths().added(), "fleetbox snapshot rm")
    }

    /// The extra disks that a fork of this VM gets.
    pub(super) fn disks(&self) -> Vec<PlacedDisk> {
        self.member.record.placed_disks.iter().map(extra_disk::restored).collect()
    }

    pub(super) fn member_paths(&self) -> SavedPaths {
        self.paths.member(&self.member.record.name)
    }

    /// Puts the saved disk layers, kernel, instance ID and mounted fixture drives into a fork's directory.
    pub(super) fn link_files(&self, member: &MemberPaths) -> Result<()> {
        let saved = self.member_paths();
        snapshot::link_into_member(&self.member.layers, &saved, member)?;
        let from = saved.added();
        let to = member.added();
        given::link(&self.member.record.spec.kernel, &from, &to)?;
        instance::link(&from, &to)?;
        self.disks().iter().try_for_each(|placed| extra_disk::restore(placed, &from, &to))?;
        snapshot::restore_fixtures(&self.member, &saved, member)
    }

    /// Whether the guest was saved with fixtures mounted. They are still mounted when it is restored.
    pub(super) fn has_fixtures(&self) -> bool {
        self.member.record.spec.mounted_fixtures().next().is_some()
    }

    /// Pairs each NIC's saved addresses with its new addresses from `record`.
    fn nics(&self, record: &VmRecord) -> Vec<NicIdentity> {
        let saved = &self.member.record;
        let first =
            NicIdentity::primary((&record.mac, record.address), (&saved.mac, saved.address));
        let extra = record.nics().into_iter().zip(saved.nics());
        std::iter::once(first)
            .chain(extra.map(|(nic, saved)| NicIdentity::further(&nic, &saved)))
            .collect()
    }

    /// The files that the backend restores from, and the guest's new identity.
    pub(super) fn restore(&self, record: &VmRecord, host_key_private_openssh: String) -> Restore {
        let saved = self.member_paths();
        Restore {
            memory: saved.memory(),
            device: saved.device(),
            stays_in_past: false,
            identity: Identity {
                // The *snapshot helper*, a program that was saved running in the guest, waits for this token and then
                // applies the identity.
                token: self.member.token.clone(),
                hostname: record.label().to_string(),
                named_address: record.label.as_ref().map(|_| record.address),
                fqdn: format!("{}.{}", record.label(), address::DOMAIN),
                machine_id: record.machine_id.clone(),
                host_key_private_openssh,
                host_key_public: record.host_key.clone(),
                nics: self.nics(record),
                fellows: self.fellows.clone(),
                // The helper in such a snapshot supports only one NIC and IPv4.
                has_first_helper: self.is_format_1,
            },
            // Saved fixtures are still mounted. Otherwise the fork has new drives, which its guest must mount.
            mounts: if self.has_fixtures() {
                Vec::new()
            } else {
                fixture::mounts(&record.spec.fixtures)
            },
        }
    }
}

/// With another key, the restored guest would refuse every login until the start timed out.
fn check_login_key(paths: &SnapshotPaths, member: &SavedMember) -> Result<()> {
    let Some(saved_key) = &member.login_key else { return Ok(()) };
    if *saved_key == keys::login_key(paths.state_dir(), &member.record)? {
        return Ok(());
    }
    let message =
        format!("the snapshot {} was saved with another login key", paths.dir().display());
    Err(Error::new(ErrorKind::SnapshotUnusable, message)
        .hint("restore the `keys` directory together with it, or save another snapshot"))
}

/// Turns the error of a failed restore into `SnapshotUnusable` if the VMM rejected the snapshot or the guest did not
/// resume. Other errors, such as a killed holder or VMM, say nothing about the snapshot and are returned unchanged.
pub(super) fn classify_error(error: Error) -> Error {
    if error.kind() != ErrorKind::BootFailed {
        return error;
    }
    let is_about_guest = error.hint_text() == Some(IDENTITY_HINT);
    let error = error.within("cannot restore the VM").with_kind(ErrorKind::SnapshotUnusable);
    if is_about_guest {
        return error;
    }
    error.hint("run `fleetbox doctor` to check the VMM; if it works, save another snapshot")
}

/// The progress note for a VM that boots because its memory cannot be restored.
pub(super) fn cold_boot_note(error: &Error) -> String {
    let detail = error.detail_text().map_or_default(|detail| format!("\n{}", detail.trim_end()));
    format!("booting from the snapshot's disks, as if after a power cut: {}", error.line())
        + &detail
}

/// A new machine-id: a random UUID of version 4, as systemd makes one (machine-id(5)).
pub(super) fn new_machine_id() -> Result<String> {
    Ok(crate::base::text::hex(&random::uuid()?.0))
}

/// Opens a VM in a named snapshot.
pub(super) fn open_named(paths: &Paths, of: &SnapshotMemberId) -> Result<SavedVm> {
    let record = snapshot::find(paths, &of.snapshot)?;
    SavedVm::open(paths.snapshot(&of.snapshot), record, &of.vm, Some(of.clone()))
}
