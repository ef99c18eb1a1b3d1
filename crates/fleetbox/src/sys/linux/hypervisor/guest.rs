//! Owns a guest of two instructions on KVM, the least that proves that guests run (Linux,
//! `Documentation/virt/kvm/api.rst` and `include/uapi/linux/kvm.h`). It must not judge the host.

use std::io;

use kvm_ioctls::Kvm;

/// On other processors, making a VM and a vCPU must suffice; a boot without any console output is noticed later.
#[cfg(not(target_arch = "x86_64"))]
pub(super) fn run() -> io::Result<()> {
    Ok(Kvm::new()?.create_vm()?.create_vcpu(0).map(drop)?)
}

#[cfg(target_arch = "x86_64")]
pub(super) fn run() -> io::Result<()> {
    #[repr(C, align(4096))]
    struct Page([u8; 4096]);

    // After a reset a processor begins at 0xffff_fff0 (Intel SDM 3A, 10.1.4), so no register needs to be set. The code is
    // `out 0x80, al; hlt`: the write to the port must make KVM return.
    let mut page = Box::new(Page([0; 4096]));
    page.0[0xff0..0xff3].copy_from_slice(&[0xe6, 0x80, 0xf4]);
    let region = kvm_bindings::kvm_userspace_memory_region {
        guest_phys_addr: 0xffff_f000,
        memory_size: 4096,
        userspace_addr: page.0.as_mut_ptr() as u64,
        ..Default::default()
    };
    let vm = Kvm::new()?.create_vm()?;
    // SAFETY: the page is the VM's only memory, and is dropped after it.
    unsafe { vm.set_user_memory_region(region) }?;
    match vm.create_vcpu(0)?.run()? {
        kvm_ioctls::VcpuExit::IoOut(0x80, _) => Ok(()),
        other => Err(io::Error::other(format!("unexpected exit {other:?} from KVM"))),
    }
}

/// Creating a VM and running a vCPU fail with EINTR if a signal is pending, which says nothing about KVM.
pub(super) fn retry_if_interrupted(mut attempt: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    const ATTEMPTS: usize = 100;
    for _ in 1..ATTEMPTS {
        match attempt() {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => std::thread::yield_now(),
            outcome => return outcome,
        }
    }
    attempt()
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_interrupted_probe_is_repeated_until_it_has_a_real_answer() {
        let mut errors =
            [libc::EINTR, libc::EINTR, libc::EACCES].map(kvm_ioctls::Error::new).into_iter();
        let error = super::retry_if_interrupted(|| Err(errors.next().unwrap().into())).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EACCES));
    }
}
