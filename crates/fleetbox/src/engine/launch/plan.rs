//! Builds the `BootPlan`: everything that a backend needs to start a VM. It is sent to the holder, the process that
//! runs the cluster's VMMs.
//!
//! `plan_start` first chooses between a direct kernel boot and firmware. Its result, a `PlannedStart`, does not depend
//! on a VM's directory, so it can be used for snapshot keys and compatibility checks before the VM exists.
//! `PlannedStart::plan` then adds one VM's record and files.
//!
//! A direct boot is the default, because firmware takes seconds longer under emulation, and not every host has one.

use std::path::PathBuf;

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::disk::image::CachedImage;
use crate::disk::kernel::{self, BootFiles, BootSource};
use crate::disk::{firmware, fixture};
use crate::engine::choose::select::{self, Choice};
use crate::engine::choose::servers;
use crate::engine::prepare::disk::point_at_image;
use crate::engine::prepare::extra_disk;
use crate::engine::snapshot::maker;
use crate::model::hardware::Firmware;
use crate::model::machine::{Accel, Backend};
use crate::model::plan::{Boot, BootPlan, Drive, QemuWorkaround, TpmPlan, Turns};
use crate::model::record::{Maker, VmRecord};
use crate::model::spec::{VmSpec, is_default};
use crate::model::user_data::UserPart;
use crate::store::paths::{MemberPaths, Paths};

/// The kernel truncates a longer command line (`COMMAND_LINE_SIZE`).
const COMMAND_LINE_BYTES_MAX: usize = 2047;

/// The VMM that runs the guest, and the kernel or firmware that starts it.
#[derive(Clone)]
pub(super) struct PlannedStart {
    pub choice: Choice,
    /// Whether this start creates the VM, so that its seed is known to come from this release.
    pub is_new: bool,
    pub may_retry_emulated: bool,
    /// A change to the virtual hardware that avoids a bug in this QEMU version.
    pub workaround: Option<QemuWorkaround>,
    /// A remote caller's ports, each paired with the port that stands in for it on this host.
    pub lent_ports: Option<Vec<(u16, u16)>>,
    /// The boot method, without per-VM files and arguments: the firmware variables are still the template, and the
    /// kernel command line is the image's.
    boot: Boot,
    /// The programs that serve the VM's TPM and its live mounts, if it has any.
    swtpm: Option<PathBuf>,
    virtiofsd: Option<PathBuf>,
}

/// Chooses the boot method. An image that only its own boot loader can boot needs firmware. If there is none for the
/// chosen backend, QEMU runs the guest, unless the caller asked for that backend.
///
/// # Errors
/// Fails if firmware is needed but missing. The error's detail explains why it is needed.
pub(super) fn plan_start(
    choice: Choice,
    spec: &VmSpec,
    (_, source): &BootableImage,
    progress: &ProgressSink,
) -> Result<PlannedStart> {
    // `source` says whether a kernel could be extracted from the image (`Kernel`), or only the image's boot loader can
    // find it (`Loader`). A direct boot of that kernel is the default, but requested firmware takes precedence.
    let (choice, boot) = match (source, spec.hardware.firmware) {
        // The fake backend has no image to boot.
        (BootSource::Nothing, _) => (choice, Boot::Nothing),
        (_, Some(Firmware::Bios)) => (choice, Boot::Bios),
        (_, Some(_)) => with_firmware(choice, spec, "it was requested", progress)?,
        (BootSource::Kernel(files), None) => {
            let BootFiles { kernel, initrd, cmdline } = files.clone();
            (choice, Boot::Kernel { kernel, initrd, cmdline })
        }
        (BootSource::Loader { why }, None) if is_default(&spec.kernel) => {
            with_firmware(choice, spec, why, progress)?
        }
        (BootSource::Loader { why }, None) => {
            // Kernel options require a direct boot. The image provides neither a kernel nor a command line for that, so
            // the caller must supply the kernel and the root device.
            let Some(kernel) =
                spec.kernel.file.clone().filter(|_| spec.kernel.args.contains(" root="))
            else {
                let message =
                    "only the image's own boot loader can locate its kernel and root file system";
                let hint = "specify a kernel with `root=…` in its arguments, or use another image";
                return Err(Error::refused(message, hint).because(why));
            };
            (choice, Boot::Kernel { kernel, initrd: None, cmdline: String::new() })
        }
    };
    if spec.hardware.gdb && matches!(boot, Boot::Firmware(_) | Boot::Bios) {
        progress.note("gdb needs `nokaslr` in the image's boot loader configuration");
    }
    let has_guest = choice.backend.capabilities().guest;
    let swtpm = (has_guest && spec.hardware.tpm).then(servers::swtpm).transpose()?;
    let virtiofsd = (has_guest && !spec.mounts.is_empty()).then(servers::virtiofsd).transpose()?;
    Ok(PlannedStart { swtpm, virtiofsd, ..PlannedStart::plain(choice, boot) })
}

/// Finds firmware for the chosen backend, or else switches to QEMU. `why` is the reason for needing firmware.
fn with_firmware(
    choice: Choice,
    spec: &VmSpec,
    why: &str,
    progress: &ProgressSink,
) -> Result<(Choice, Boot)> {
    let needed = |e: Error| e.detail(format!("firmware is needed because {why}"));
    match firmware_for(&choice, spec) {
        Ok(boot) => Ok((choice, boot)),
        Err(missing) if choice.only => Err(needed(missing)),
        Err(missing) => {
            let qemu = select::qemu(spec.arch).map_err(|_| needed(missing))?;
            let qemu = Choice { network: choice.network, ..qemu };
            let boot = firmware_for(&qemu, spec).map_err(needed)?;
            progress.note(format!(
                "using QEMU because the image needs firmware and none is available for {}",
                choice.backend
            ));
            Ok((qemu, boot))
        }
    }
}

fn firmware_for(choice: &Choice, spec: &VmSpec) -> Result<Boot> {
    let asked = spec.hardware.firmware.unwrap_or(Firmware::Uefi);
    firmware::find(choice.backend.capabilities().firmware, &choice.program, spec.arch, asked)
        .map(Boot::Firmware)
}

/// The arguments that the spec appends to the kernel command line. They are part of the cache key of the golden
/// snapshot, the saved first boot that later starts restore.
fn kernel_args(spec: &VmSpec) -> String {
    // With `ds=nocloud` alone, cloud-init runs its stage `init` before the network is up (`DataSourceNoCloud.py`). User
    // data that runs in that stage may need the network.
    let needs_network = spec.user_data.read_stored().all().any(UserPart::runs_early);
    let network = if needs_network { " ds=nocloud;dsmode=net" } else { "" };
    // A lean boot skips systemd. Its init is a shell script on the seed (the drive that configures the guest), which is
    // the second drive. The kernel passes everything after `--` to init, so that part must follow the caller's
    // arguments.
    let (before, after) = if spec.kernel.lean {
        (" rw devtmpfs.mount=1 net.ifnames=0 random.trust_cpu=on", " init=/bin/sh -- /dev/vdb")
    } else {
        (network, "")
    };
    // A debugger needs the kernel at the addresses in its symbol file.
    let nokaslr = if spec.hardware.gdb { " nokaslr" } else { "" };
    format!("{nokaslr}{before}{}{after}", spec.kernel.args)
}

impl PlannedStart {
    /// The spec's kernel arguments, plus those that defer address space randomization (ASLR) in an emulated guest.
    ///
    /// QEMU translates a library's code again for each address at which a process maps it. An emulated guest therefore
    /// boots without ASLR, and its seed turns ASLR on before anyone can log in.
    fn kernel_args(&self, spec: &VmSpec) -> String {
        // Leave ASLR alone if the user has configured it, or if user data scripts could observe the difference. "rand"
        // matches arguments such as `norandmaps`.
        let runs_scripts = spec.user_data.has_scripts() && !spec.kernel.lean;
        let is_decided = spec.kernel.args.contains("rand") || env::without_aslr() || runs_scripts;
        // An existing VM may have the seed of an older release, which would never turn ASLR back on.
        let defers_aslr = self.is_new && self.choice.accel == Accel::Tcg && !is_decided;
        format!(
            "{}{}",
            if defers_aslr { " norandmaps fleetbox.aslr=late" } else { "" },
            kernel_args(spec)
        )
    }

    /// The path of the image's kernel, if the VMM boots the kernel directly.
    pub(super) fn image_kernel(&self) -> Option<PathBuf> {
        match &self.boot {
            Boot::Kernel { kernel, .. } => Some(kernel.clone()),
            _ => None,
        }
    }

    /// The path of the image's initrd, if the VMM boots the kernel directly.
    pub(super) fn image_initrd(&mut self) -> Option<&mut PathBuf> {
        match &mut self.boot {
            Boot::Kernel { initrd, .. } => initrd.as_mut(),
            _ => None,
        }
    }

    /// The VMM, VM and host that a snapshot of the recorded VM would depend on.
    pub(super) fn maker(&self, record: &VmRecord) -> Result<Maker> {
        let boot = self.shape(&record.spec)?;
        // The result ignores the paths of the VM's own files, so any directory will do.
        maker::for_plan(&self.plan_with(record, &MemberPaths::at("/".into()), boot))
    }

    /// The same for a VM that has a spec but no record.
    pub(super) fn maker_of(&self, spec: &VmSpec) -> Result<Maker> {
        self.maker(&VmRecord::described(spec, self.choice.backend)?)
    }

    /// The workaround with which a VM was saved. A snapshot only stores a hash of its hardware, so this tries each.
    pub(super) fn workaround_of(
        &self,
        record: &VmRecord,
        saved_by: &Maker,
    ) -> Result<Option<QemuWorkaround>> {
        // A workaround that does not apply to this VM leaves the hash alone, so the absence of one is tried first.
        for workaround in [None].into_iter().chain(QemuWorkaround::ALL.map(Some)) {
            if (Self { workaround, ..self.clone() }).maker(record)?.machine == saved_by.machine {
                return Ok(workaround);
            }
        }
        Ok(None)
    }

    /// The boot method with the complete kernel command line, but without per-VM files.
    pub(super) fn shape(&self, spec: &VmSpec) -> Result<Boot> {
        let mut boot = self.boot.clone();
        let Choice { backend, accel, .. } = &self.choice;
        if let Boot::Kernel { cmdline, .. } = &mut boot {
            let added = self.kernel_args(spec);
            *cmdline = kernel::command_line(cmdline, &added, *backend, spec.arch, *accel);
            if cmdline.len() > COMMAND_LINE_BYTES_MAX {
                let hint =
                    format!("shorten them by {} bytes", cmdline.len() - COMMAND_LINE_BYTES_MAX);
                return Err(Error::refused("the kernel arguments are too long", hint));
            }
        }
        Ok(boot)
    }

    /// Builds the complete boot plan for one VM. This may also write its firmware variables and update a disk header.
    pub(super) fn plan(&self, record: &VmRecord, member: &MemberPaths) -> Result<BootPlan> {
        // cloud-hypervisor reads the image's path from the lowest layer's header, which is stale if the state directory
        // has moved.
        let lowest =
            record.layers.last().map_or_else(|| member.disk(), |layer| member.layer(layer));
        if self.choice.backend == Backend::CloudHypervisor && lowest.exists() {
            point_at_image(&lowest, &record.image_path)?;
        }
        let boot = match self.shape(&record.spec)? {
            Boot::Firmware(files) => Boot::Firmware(firmware::for_vm(files, member)?),
            Boot::Kernel { kernel, initrd, cmdline } => {
                let given = &record.spec.kernel;
                let copies = member.added();
                // The image's initrd contains modules for the image's kernel, so it is not used with the caller's.
                let (kernel, initrd) =
                    if given.file.is_some() { (copies.kernel(), None) } else { (kernel, initrd) };
                // Prefer the VM's own initrd, whether the caller supplied it or it was generated.
                let has_own_initrd = given.initrd.is_some() || copies.initrd().exists();
                let initrd = if has_own_initrd { Some(copies.initrd()) } else { initrd };
                Boot::Kernel { kernel, initrd, cmdline }
            }
            boot => boot,
        };
        Ok(self.plan_with(record, member, boot))
    }

    fn plan_with(&self, record: &VmRecord, member: &MemberPaths, boot: Boot) -> BootPlan {
        let choice = &self.choice;
        BootPlan {
            vm: record.name.clone(),
            backend: choice.backend,
            program: choice.program.clone(),
            accel: choice.accel,
            arch: record.spec.arch,
            cpus: record.spec.cpus,
            memory_mib: record.spec.memory_mib,
            boot,
            disk: member.disk(),
            image: record.image_path.clone(),
            seed: member.seed(),
            mac: record.mac.clone(),
            address: record.address,
            mtu: record.spec.mtu,
            host_mac: record.host_mac.clone(),
            nics: record.nics(),
            control_nic: record.agent.has_nic(),
            nic_slots: record.spec.nic_slots,
            console: member.console(),
            vmm_log: member.vmm_log(),
            ephemeral: record.ephemeral,
            nested_virt: record.spec.nested_virt,
            durable: record.spec.durable,
            disk_bytes: u64::from(record.spec.disk_gib) << 30,
            layers: record.layers.iter().map(|layer| member.layer(layer)).collect(),
            aliases: record.aliases.iter().chain(&record.label).cloned().collect(),
            scratch: member.scratch(),
            state_dir: member.state_dir().to_owned(),
            restore: None,
            memory: None,
            fixtures: drives(record, member),
            turns: Turns::default(),
            host_ports: record.spec.host_ports.clone(),
            lent_ports: self.lent_ports.clone(),
            allow_foreign_senders: record.spec.allow_foreign_senders,
            egress: record.spec.egress.clone(),
            network: choice.network,
            keeps_kernel: record.spec.kernel.is_fixed(),
            kernel_args: self.kernel_args(&record.spec),
            disks: record
                .attached_disks()
                .map(|disk| extra_disk::plan(disk, &member.added()))
                .collect(),
            disk_slots: record.spec.all_disk_slots(),
            hardware: record.spec.hardware.clone(),
            tpm: self.swtpm.clone().map(|swtpm| TpmPlan { swtpm, state: member.tpm() }),
            mounts: record.spec.mounts.clone(),
            virtiofsd: self.virtiofsd.clone().unwrap_or_default(),
            workaround: self.workaround,
        }
    }

    /// Plans the same guest under emulation, in case it hangs on the hypervisor. `None` if that is not allowed or possible.
    pub(super) fn emulated(&self, spec: &VmSpec) -> Option<Self> {
        // QEMU cannot take over a VM of vz, whose NICs and firmware variables are its own.
        let can_emulate = self.choice.accel != Accel::Tcg && self.choice.backend != Backend::Vz;
        if !self.may_retry_emulated || !can_emulate {
            return None;
        }
        let qemu = select::emulated(spec.arch).ok()?;
        self.with_choice(Choice { network: self.choice.network, ..qemu }, spec).ok()
    }

    /// Plans the same guest on the next backend, after this VMM failed with `error` before the guest ran, and tells the
    /// user. Returns `error` if no other backend can run the guest.
    pub(super) async fn fall_back(
        &self,
        paths: &Paths,
        spec: &VmSpec,
        error: Error,
        progress: &ProgressSink,
    ) -> Result<Self> {
        let is_vmm_failure =
            matches!(error.kind(), ErrorKind::BootFailed | ErrorKind::MonitorUnusable);
        // Another VMM would ignore these.
        let has_arguments =
            !(spec.hardware.cloud_hypervisor_args.is_empty() && spec.hardware.qemu_args.is_empty());
        if !is_vmm_failure || has_arguments {
            return Err(error);
        }
        let next = select::fallback(paths, &self.choice, spec.arch).await;
        let Some(next) = next.and_then(|next| self.with_choice(next, spec).ok()) else {
            return Err(error);
        };
        let taking = next.choice.backend;
        let failed = self.choice.backend;
        progress.note(format!("using {taking} because {failed} failed: {}", error.report()));
        Ok(next)
    }

    /// Switches to another backend or accelerator. Firmware is specific to a backend, so it is looked up again.
    fn with_choice(&self, choice: Choice, spec: &VmSpec) -> Result<Self> {
        let boot = match &self.boot {
            Boot::Firmware(_) => firmware_for(&choice, spec)?,
            boot => boot.clone(),
        };
        // The workaround was chosen for the previous VMM and accelerator.
        Ok(Self { choice, boot, workaround: None, ..self.clone() })
    }

    /// A minimal start, without device servers or a retry under emulation.
    pub(super) fn plain(choice: Choice, boot: Boot) -> Self {
        Self {
            choice,
            is_new: false,
            may_retry_emulated: false,
            workaround: None,
            lent_ports: None,
            boot,
            swtpm: None,
            virtiofsd: None,
        }
    }
}

fn drives(record: &VmRecord, member: &MemberPaths) -> Vec<Drive> {
    let drive = |index| Drive { image: member.fixture(index), serial: fixture::label(index) };
    (0..record.spec.fixtures.len()).map(drive).collect()
}

/// An image and what boots it.
pub(super) type BootableImage = (CachedImage, BootSource);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::released::samples;
    use crate::model::record::SnapshotRecord;
    use crate::store::paths::SnapshotPaths;

    #[test]
    fn a_snapshot_keeps_the_hardware_that_it_was_saved_with() {
        let spec = VmSpec { arch: crate::model::spec::Arch::Aarch64, ..VmSpec::default() };
        let record = VmRecord::described(&spec, Backend::Qemu).unwrap();
        let start = |workaround| PlannedStart {
            workaround,
            ..PlannedStart::plain(
                Choice::of(Backend::Qemu, "/bin/sh".into(), Accel::Hvf),
                Boot::Bios,
            )
        };
        let today = Some(QemuWorkaround::EmulatedInterruptController);
        for earlier in [None, today] {
            let saved_by = start(earlier).maker(&record).unwrap();
            assert_eq!(start(today).workaround_of(&record, &saved_by).unwrap(), earlier);
        }
    }

    /// With another hash, the memory of these snapshots could not be restored.
    #[test]
    fn the_emulated_snapshot_of_a_release_still_fits_its_machine() {
        if std::env::consts::OS != "linux" {
            return crate::base::skip::skipped("the samples are from Linux hosts");
        }
        for sample in samples("finding") {
            let sample = SnapshotPaths::at(sample.canonicalize().unwrap());
            let saved = SnapshotRecord::read(&sample).unwrap().unwrap().members.remove(0);
            let choice = Choice::of(saved.maker.backend, "/bin/sh".into(), Accel::Tcg);
            let boot =
                Boot::Kernel { kernel: "/kernel".into(), initrd: None, cmdline: String::new() };
            let maker = PlannedStart::plain(choice, boot).maker(&saved.record).unwrap();
            assert_eq!(maker.machine, saved.maker.machine);
        }
    }
}
