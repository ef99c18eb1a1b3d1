//! Applies the command line's VM options to the library's [`VmBuilder`]. The caller starts the VM.
//!
//! The builder remembers which of its setters were called, and takes each call as an explicit request. For example, it
//! reports a request that an existing VM does not meet. So a setter is only called for an option that the user gave,
//! and never with a default value.

use fleetbox::VmBuilder;

use crate::args::additions::Additions;
use crate::args::vm_options::VmOptions;

/// Wraps a builder, to call its setters only for the options that were given.
struct GivenOptions(VmBuilder);

impl GivenOptions {
    /// Calls the setter once for each value. `values` is an `Option`, or a list for a repeatable option.
    fn each<T>(
        self,
        values: impl IntoIterator<Item = T>,
        set: impl Fn(VmBuilder, T) -> VmBuilder,
    ) -> Self {
        Self(values.into_iter().fold(self.0, set))
    }

    /// Calls the setter with `true` if the flag was given.
    fn flag(self, is_given: bool, set: fn(VmBuilder, bool) -> VmBuilder) -> Self {
        if is_given { Self(set(self.0, true)) } else { self }
    }
}

impl VmOptions {
    /// The builder with the options that the user gave; other settings keep their values.
    pub(super) fn apply_to(&self, builder: VmBuilder) -> VmBuilder {
        let given = GivenOptions(builder)
            .each(&self.image, VmBuilder::image)
            .each(self.cpus, VmBuilder::cpus)
            .each(self.memory.or(self.mem), VmBuilder::memory_mib)
            .each(self.disk, VmBuilder::disk_gib)
            .each(self.arch, VmBuilder::arch)
            .each(&self.fixture, |vm, fixture| vm.fixtures([fixture.clone()]))
            .each(self.host_port.clone(), VmBuilder::host_port)
            .each(self.egress.clone(), VmBuilder::egress)
            .each(self.nic.clone(), VmBuilder::nic)
            .each(self.nic_slots, VmBuilder::nic_slots)
            .each(self.mtu, VmBuilder::mtu)
            .each(&self.ca_certificate, VmBuilder::ca_certificate)
            .each(&self.proxy, VmBuilder::proxy)
            .flag(self.allow_foreign_senders, VmBuilder::allow_foreign_senders)
            .flag(self.nested, VmBuilder::nested_virt)
            .each(self.backend, VmBuilder::backend)
            .each(self.needs.clone(), VmBuilder::needs)
            .each(self.container.to_container(), VmBuilder::container)
            .each(self.via, VmBuilder::via)
            .flag(self.no_agent, VmBuilder::no_agent)
            .each(self.timeout, VmBuilder::timeout);
        self.additions.apply_to(given).0
    }
}

impl Additions {
    fn apply_to(&self, given: GivenOptions) -> GivenOptions {
        given
            .each(&self.kernel, VmBuilder::kernel)
            .each(&self.initrd, VmBuilder::initrd)
            .each(&self.modules, VmBuilder::modules)
            .each(&self.kernel_args, |vm, args| vm.kernel_args(args))
            .flag(self.lean, VmBuilder::lean)
            .flag(self.gdb, VmBuilder::gdb)
            .flag(self.keep_failed, VmBuilder::keep_failed)
            .each(&self.add_disk, |vm, disk| vm.disk(disk.as_str()))
            .each(self.disk_slots, VmBuilder::disk_slots)
            .each(&self.mount, |vm, mount| {
                if mount.is_read_only() {
                    vm.mount_read_only(&mount.host, &mount.guest)
                } else {
                    vm.mount(&mount.host, &mount.guest)
                }
            })
            .each(self.firmware, VmBuilder::firmware)
            .flag(self.tpm, VmBuilder::tpm)
            .each(&self.smbios_string, VmBuilder::smbios_string)
            .each(self.rtc_base, VmBuilder::rtc_base)
            .each(&self.cpu_model, VmBuilder::cpu_model)
            .each(self.cpu_topology, |vm, [sockets, cores, threads]| {
                vm.cpu_topology(sockets, cores, threads)
            })
            .each(self.numa_nodes, VmBuilder::numa_nodes)
            .flag(self.hugepages, VmBuilder::hugepages)
            .each(&self.qemu_arg, |vm, arg| vm.qemu_args([arg]))
            .each(&self.cloud_hypervisor_arg, |vm, arg| vm.cloud_hypervisor_args([arg]))
            .each(&self.user_data, VmBuilder::user_data)
            .each(&self.vendor_data, VmBuilder::vendor_data)
            .each(&self.timezone, VmBuilder::timezone)
            .each(&self.locale, VmBuilder::locale)
            .each(&self.packages, |vm, name| vm.packages([name]))
            .each(&self.file, |vm, (path, content)| vm.file(path, content))
            .each(&self.run_once, |vm, command| vm.run_once(command))
            .each(&self.console_login, VmBuilder::console_login)
    }
}
