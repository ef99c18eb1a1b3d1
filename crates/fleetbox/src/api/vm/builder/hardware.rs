//! Owns the options of a [`VmBuilder`] for firmware, processors and further devices. It must not check them.

use std::time::{SystemTime, UNIX_EPOCH};

use super::VmBuilder;
use crate::model::hardware::Firmware;
use crate::model::machine::Backend;

/// These options need [`Capability::Hardware`](crate::Capability), except for plain UEFI and cloud-hypervisor's arguments.
/// An impossible value fails the start before any work with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec).
impl VmBuilder {
    /// Boots by a firmware and the image's own boot loader. Default: the monitor starts the image's kernel directly, which
    /// is faster. The VM keeps its UEFI variables. It cannot have a [kernel](VmBuilder::kernel) or arguments for one. A
    /// boot that Secure Boot refuses fails with [`BootCause::SecureBoot`](crate::BootCause).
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
        self.given("hardware.firmware", move |spec| spec.hardware.firmware = Some(firmware))
    }

    /// Gives the machine a TPM 2. Default: no. The host needs `swtpm`; if that dies, the machine ends and says so. The TPM
    /// keeps its state across restarts and is in snapshots, so forks and warm starts of one machine have the same keys. It has
    /// no endorsement certificate.
    pub fn tpm(self, tpm: bool) -> Self {
        self.given("hardware.tpm", move |spec| spec.hardware.tpm = tpm)
    }

    /// Adds an OEM string to the machine's SMBIOS tables (type 11), such as `io.systemd.credential:name=value`. Every user of
    /// the host can read it in the monitor's command line.
    pub fn smbios_string(self, text: impl Into<String>) -> Self {
        self.with("hardware.smbios_strings", text.into(), |spec, text| {
            spec.hardware.smbios_strings.push(text);
        })
    }

    /// Sets the real-time clock at each start. Default: the host's time. A guest that reaches a time server corrects its
    /// clock, and systemd goes no further back than its own build. Such a machine cannot be saved.
    pub fn rtc_base(self, time: SystemTime) -> Self {
        let seconds = time.duration_since(UNIX_EPOCH).map_or(u64::MAX, |since| since.as_secs());
        self.given("hardware.rtc_base_s", move |spec| spec.hardware.rtc_base_s = Some(seconds))
    }

    /// Sets the model of the CPUs as QEMU's `-cpu` takes it, such as `Nehalem` or `max,avx2=off`. Default: the host's, or the
    /// best that can be emulated.
    pub fn cpu_model(self, model: impl Into<String>) -> Self {
        self.with("hardware.cpu_model", model.into(), |spec, model| {
            spec.hardware.cpu_model = Some(model);
        })
    }

    /// Sets the number of sockets, of cores in each socket and of threads in each core, and so the number of
    /// [CPUs](VmBuilder::cpus). Default: one socket for each NUMA node, and one thread for each core.
    pub fn cpu_topology(self, sockets: u32, cores: u32, threads: u32) -> Self {
        let cpus = sockets.saturating_mul(cores).saturating_mul(threads);
        self.cpus(cpus).given("hardware.topology", move |spec| {
            spec.hardware.topology = Some([sockets, cores, threads]);
        })
    }

    /// Splits the CPUs and the memory evenly into NUMA nodes. Default: none. Such a machine cannot be saved.
    pub fn numa_nodes(self, nodes: u32) -> Self {
        self.given("hardware.numa_nodes", move |spec| spec.hardware.numa_nodes = Some(nodes))
    }

    /// Backs the memory with huge pages of a Linux host, which must have enough reserved (`vm.nr_hugepages`). Default: no.
    /// Such a machine cannot be saved.
    pub fn hugepages(self, hugepages: bool) -> Self {
        self.given("hardware.hugepages", move |spec| spec.hardware.hugepages = hugepages)
    }

    /// Chooses QEMU, and adds arguments to the end of its command line. This is unsupported: they may break any promise of
    /// fleetbox, and may stop working in any release. The monitor sees only the files that `FLEETBOX_MONITOR_FILES` names.
    pub fn qemu_args<I: IntoIterator<Item: Into<String>>>(self, args: I) -> Self {
        let args: Vec<String> = args.into_iter().map(Into::into).collect();
        self.backend(Backend::Qemu)
            .with("hardware.qemu_args", args, |spec, args| spec.hardware.qemu_args.extend(args))
    }

    /// Does the same as [`VmBuilder::qemu_args`] for cloud-hypervisor.
    pub fn cloud_hypervisor_args<I: IntoIterator<Item: Into<String>>>(self, args: I) -> Self {
        let args: Vec<String> = args.into_iter().map(Into::into).collect();
        self.backend(Backend::CloudHypervisor).with(
            "hardware.cloud_hypervisor_args",
            args,
            |spec, args| spec.hardware.cloud_hypervisor_args.extend(args),
        )
    }
}
