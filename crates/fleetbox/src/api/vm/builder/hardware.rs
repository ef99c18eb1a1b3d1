//! The [`VmBuilder`] options for virtual hardware: firmware, a TPM, the real-time clock, CPUs, NUMA and raw VMM
//! arguments.
//!
//! The setters only store their values. The start validates them.

use std::time::{SystemTime, UNIX_EPOCH};

use super::VmBuilder;
use crate::model::hardware::Firmware;
use crate::model::machine::Backend;

/// Hardware options. These require [`Capability::Hardware`](crate::Capability::Hardware), except for plain UEFI and
/// cloud-hypervisor arguments. Invalid values are rejected up front with
/// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec).
impl VmBuilder {
    /// Boots through firmware and the image's boot loader. By default, the VMM boots the image's kernel directly, which
    /// is faster.
    ///
    /// UEFI variables are persistent. This option cannot be combined with a custom [kernel](VmBuilder::kernel) or
    /// kernel arguments. If Secure Boot rejects the boot, the start fails with
    /// [`BootCause::SecureBoot`](crate::BootCause::SecureBoot).
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::{Firmware, Vm};
    ///
    /// let vm = Vm::builder("vault").firmware(Firmware::SecureBoot).tpm(true).start().await?;
    /// vm.ssh("cat /sys/class/tpm/tpm0/pcr-sha256/7").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn firmware(self, firmware: Firmware) -> Self {
        self.add_option("hardware.firmware", move |spec| spec.hardware.firmware = Some(firmware))
    }

    /// Adds a TPM 2 device. Default: `false`.
    ///
    /// This requires `swtpm` on the host. If `swtpm` dies, the VM stops and reports why. TPM state survives restarts
    /// and is included in snapshots, so forks and warm starts of the same VM share their keys. The TPM has no
    /// endorsement certificate.
    pub fn tpm(self, tpm: bool) -> Self {
        self.add_option("hardware.tpm", move |spec| spec.hardware.tpm = tpm)
    }

    /// Adds an SMBIOS OEM string (type 11), such as `io.systemd.credential:name=value`. The string appears on the VMM
    /// command line, where every user on the host can read it.
    pub fn smbios_string(self, text: impl Into<String>) -> Self {
        self.add_option_with("hardware.smbios_strings", text.into(), |spec, text| {
            spec.hardware.smbios_strings.push(text);
        })
    }

    /// Sets the time that the real-time clock shows at each start. Default: the host's time.
    ///
    /// A guest that can reach a time server corrects its clock, and systemd does not accept a time before its own build
    /// date. A VM with this option cannot be snapshotted.
    pub fn rtc_base(self, time: SystemTime) -> Self {
        // A setter cannot fail, so a time before 1970 becomes a value that the start rejects.
        let seconds = time.duration_since(UNIX_EPOCH).map_or(u64::MAX, |since| since.as_secs());
        self.add_option("hardware.rtc_base_s", move |spec| spec.hardware.rtc_base_s = Some(seconds))
    }

    /// Sets the CPU model, in the syntax of QEMU's `-cpu` option: for example, `Nehalem` or `max,avx2=off`. Default:
    /// the host's model, or the best one that can be emulated.
    pub fn cpu_model(self, model: impl Into<String>) -> Self {
        self.add_option_with("hardware.cpu_model", model.into(), |spec, model| {
            spec.hardware.cpu_model = Some(model);
        })
    }

    /// Sets the number of sockets, cores per socket and threads per core, which also determines the [CPU
    /// count](VmBuilder::cpus). Default: one socket per NUMA node and one thread per core.
    pub fn cpu_topology(self, sockets: u32, cores: u32, threads: u32) -> Self {
        let cpus = sockets.saturating_mul(cores).saturating_mul(threads);
        self.cpus(cpus).add_option("hardware.topology", move |spec| {
            spec.hardware.topology = Some([sockets, cores, threads]);
        })
    }

    /// Splits CPUs and memory evenly across NUMA nodes. Default: none. A VM with NUMA nodes cannot be snapshotted.
    pub fn numa_nodes(self, nodes: u32) -> Self {
        self.add_option("hardware.numa_nodes", move |spec| spec.hardware.numa_nodes = Some(nodes))
    }

    /// Backs guest memory with huge pages. Default: `false`. This requires a Linux host with enough pages reserved
    /// (`vm.nr_hugepages`). A VM with huge pages cannot be snapshotted.
    pub fn hugepages(self, hugepages: bool) -> Self {
        self.add_option("hardware.hugepages", move |spec| spec.hardware.hugepages = hugepages)
    }

    /// Selects QEMU and appends arguments to its command line.
    ///
    /// This is an unsupported escape hatch: the arguments can break any of fleetbox's guarantees, and may stop working
    /// in any release. The VMM can only see the files they refer to if `FLEETBOX_MONITOR_FILES` lists them.
    pub fn qemu_args<I: IntoIterator<Item: Into<String>>>(self, args: I) -> Self {
        let args: Vec<String> = args.into_iter().map(Into::into).collect();
        self.backend(Backend::Qemu).add_option_with("hardware.qemu_args", args, |spec, args| {
            spec.hardware.qemu_args.extend(args);
        })
    }

    /// Like [`VmBuilder::qemu_args`], but for cloud-hypervisor.
    pub fn cloud_hypervisor_args<I: IntoIterator<Item: Into<String>>>(self, args: I) -> Self {
        let args: Vec<String> = args.into_iter().map(Into::into).collect();
        self.backend(Backend::CloudHypervisor).add_option_with(
            "hardware.cloud_hypervisor_args",
            args,
            |spec, args| spec.hardware.cloud_hypervisor_args.extend(args),
        )
    }
}
