//! Runs a two-instruction guest on KVM, the smallest proof that guests can run on this host. The interface is described
//! in Linux's `Documentation/virt/kvm/api.rst` and `include/uapi/linux/kvm.h`.

use std::io;

use kvm_ioctls::Kvm;

/// Other architectures only create a VM and a vCPU. If guests still cannot run, that shows later as a boot without any
/// console output.
#[cfg(not(target_arch = "x86_64"))]
pub(super) fn run() -> io::Result<()> {
    Ok(Kvm::new()?.create_vm()?.create_vcpu(0).map(drop)?)
}

#[cfg(target_arch = "x86_64")]
pub(super) fn run() -> io::Result<()> {
    #[repr(C, align(4096))]
    struct Page([u8; 4096]);

    // After a reset, a processor starts executing at 0xffff_fff0 (Intel SDM 3A, 10.1.4). With the page mapped at
    // 0xffff_f000 and the code at offset 0xff0, no register needs to be set.
    let mut page = Box::new(Page([0; 4096]));
    // The code is `out 0x80, al; hlt`. A working KVM returns to us at the port write.
    page.0[0xff0..0xff3].copy_from_slice(&[0xe6, 0x80, 0xf4]);
    let region = kvm_bindings::kvm_userspace_memory_region {
        guest_phys_addr: 0xffff_f000,
        memory_size: 4096,
        userspace_addr: page.0.as_mut_ptr() as u64,
        ..Default::default()
    };

    let vm = Kvm::new()?.create_vm()?;
    // SAFETY: the page is the VM's only memory, and outlives the VM.
    unsafe { vm.set_user_memory_region(region) }?;
    match vm.create_vcpu(0)?.run()? {
        kvm_ioctls::VcpuExit::IoOut(0x80, _) => Ok(()),
        other => Err(io::Error::other(format!("unexpected exit {other:?} from KVM"))),
    }
}

/// Repeats `attempt` while it fails with EINTR. Creating a VM and running a vCPU both fail that way if a signal is
/// pending, which says nothing about whether KVM works.
pub(super) fn retry_if_interrupted(mut attempt: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    const ATTEMPTS: usize = 100;
    // The last attempt comes after the loop, because its result is returned even if it is interrupted.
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
