//! Builds a seccomp(2) filter that denies system calls that no VMM needs, such as those that load kernel code, inspect
//! other processes or create namespaces. It complements the VMMs' own filters, which are stricter but only take effect
//! after the VMM has started.
//!
//! A seccompiler program has only one action for all the calls that it matches. A [`Filter`] therefore consists of
//! several BPF programs, one for each error code. The kernel runs all of them, and a denial by any one wins.

use std::io;

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch, sock_filter,
};

/// A BPF program that denies all calls of the x32 ABI, as `(opcode, operand, instructions to skip if false)`.
///
/// An x32 call is the x86-64 call with `__X32_SYSCALL_BIT` set in its number, so it would slip past the lists below.
/// seccompiler treats it as an x86-64 call and cannot match a range of numbers, so this program is written directly in
/// BPF.
const REFUSE_X32: [(u32, u32, u8); 4] = [
    // Load the system call number.
    (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
    // If it is below `__X32_SYSCALL_BIT`, skip the denial.
    (libc::BPF_JMP | libc::BPF_JGE, 0x4000_0000, 1),
    (libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned(), 0),
    (libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
];

/// The system calls that are refused with `EPERM`.
const REFUSED: &[libc::c_long] = &[
    // Changing the running kernel or the clock.
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_kexec_load,
    libc::SYS_reboot,
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_settimeofday,
    libc::SYS_clock_settime,
    libc::SYS_adjtimex,
    libc::SYS_clock_adjtime,
    // Inspecting other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    libc::SYS_pidfd_open,
    libc::SYS_kcmp,
    // Signalling other processes. `tgkill` and `tkill` (with musl) must stay allowed, because a VMM's threads signal
    // each other with them. Landlock limits those two to the VMM itself.
    libc::SYS_kill,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_rt_tgsigqueueinfo,
    libc::SYS_pidfd_send_signal,
    // Namespaces and mounts.
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_pivot_root,
    libc::SYS_chroot,
    libc::SYS_open_tree,
    libc::SYS_move_mount,
    libc::SYS_fsopen,
    libc::SYS_fsmount,
    libc::SYS_fspick,
    libc::SYS_mount_setattr,
    // Other calls that have been used to escape from sandboxes.
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    libc::SYS_open_by_handle_at,
    libc::SYS_name_to_handle_at,
    libc::SYS_acct,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_quotactl,
];

/// Additional calls to deny if the process has no namespaces. It then sees the host's sockets and files, and landlock
/// does not cover these calls. A VMM gets all of its sockets from the holder, the process that starts it, and must not
/// reach the user's D-Bus, ssh-agent or Docker, or the holder's own socket.
const REFUSED_WITHOUT_NAMESPACES: &[libc::c_long] = &[
    libc::SYS_connect,
    libc::SYS_bind,
    // Operations submitted through io_uring bypass seccomp.
    libc::SYS_io_uring_setup,
    // Changing a file's size, mode, owner or extended attributes.
    libc::SYS_truncate,
    libc::SYS_fchmodat,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_fsetxattr,
    libc::SYS_removexattr,
    libc::SYS_lremovexattr,
    libc::SYS_fremovexattr,
    // `fchmodat2`, `setxattrat` and `removexattrat` have these numbers on all architectures.
    452,
    463,
    466,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
];

/// The flags of clone(2) that make namespaces. A thread needs none of them.
const NEW_NAMESPACES: [libc::c_int; 7] = [
    libc::CLONE_NEWNS,
    libc::CLONE_NEWCGROUP,
    libc::CLONE_NEWUTS,
    libc::CLONE_NEWIPC,
    libc::CLONE_NEWUSER,
    libc::CLONE_NEWPID,
    libc::CLONE_NEWNET,
];

/// A filter, ready to be installed after a fork.
#[derive(Debug)]
pub(crate) struct Filter(Vec<BpfProgram>);

impl Filter {
    /// Builds a filter that denies the calls in [`REFUSED`] and the creation of namespaces, and kills a process that
    /// makes calls of another architecture. Unless `may_connect`, it also denies [`REFUSED_WITHOUT_NAMESPACES`]. The
    /// caller sets `may_connect` for a VMM in its own namespaces, where those calls cannot reach the host's sockets or
    /// other files.
    pub(crate) fn for_vmms(may_connect: bool) -> Self {
        let mut refused: Vec<_> = REFUSED.iter().copied().map(always).collect();
        // The flags are argument 0 of clone.
        let creates_namespace = NEW_NAMESPACES.map(|flag| rule([has_flag(0, flag)]));
        refused.push((libc::SYS_clone, creates_namespace.into()));

        let refuse_x32 =
            REFUSE_X32.map(|(code, k, jf)| sock_filter { code: code as u16, jt: 0, jf, k });
        let mut programs: Vec<BpfProgram> = vec![
            refuse_x32.into(),
            // clone3 takes its flags in memory, where a filter cannot read them. ENOSYS makes the C library fall back
            // to clone, whose flags are checked above.
            errno_program(libc::ENOSYS, [always(libc::SYS_clone3)]),
        ];

        if !may_connect {
            refused.extend(REFUSED_WITHOUT_NAMESPACES.iter().copied().map(always));
            // Unix sockets can still be created, because cloud-hypervisor uses one to query a tap's MTU.
            let is_not_unix = condition(0, SeccompCmpOp::Ne, libc::AF_UNIX as u64);
            refused.push((libc::SYS_socket, vec![rule([is_not_unix])]));
            // swtpm exits if fchmod fails. With errno 0, the call does nothing but reports success.
            programs.push(errno_program(0, [always(libc::SYS_fchmod)]));
        }
        programs.push(errno_program(libc::EPERM, refused));
        Self(programs)
    }

    /// Also denies punching a hole of exactly one page into a file, with the error of a file system that has no holes.
    /// Larger holes, such as a disk's clusters, are still allowed.
    ///
    /// QEMU punches such a hole into its memory file for each page that the guest gives to its balloon. If the VM was
    /// restored from a snapshot, that would zero the page in the snapshot's file, which other VMs share.
    pub(crate) fn deny_page_holes(mut self) -> Self {
        // The arguments are fd, mode, offset and length.
        let punches_hole = has_flag(1, libc::FALLOC_FL_PUNCH_HOLE);
        let is_one_page = condition(3, SeccompCmpOp::Eq, rustix::param::page_size() as u64);
        let rules = vec![rule([punches_hole, is_one_page])];
        self.0.push(errno_program(libc::EOPNOTSUPP, [(libc::SYS_fallocate, rules)]));
        self
    }

    /// Installs the filter for the calling thread and its descendants. The thread must already have set `no_new_privs`.
    /// Safe between fork and exec.
    pub(super) fn install(&self) -> io::Result<()> {
        for program in &self.0 {
            // Wrapping the crate's error would allocate.
            seccompiler::apply_filter(program).map_err(|_| io::Error::last_os_error())?;
        }
        Ok(())
    }
}

/// Compiles a program that makes each of `calls` return `errno` if any of its rules matches, or always if it has no
/// rules. All other calls are allowed.
fn errno_program(
    errno: i32,
    calls: impl IntoIterator<Item = (i64, Vec<SeccompRule>)>,
) -> BpfProgram {
    let arch = TargetArch::try_from(std::env::consts::ARCH).expect("the architecture is supported");
    let on_match = SeccompAction::Errno(errno.cast_unsigned());
    let filter =
        SeccompFilter::new(calls.into_iter().collect(), SeccompAction::Allow, on_match, arch);
    filter.and_then(BpfProgram::try_from).expect("the filters are valid")
}

/// Matches a system call whatever its arguments are.
fn always(call: libc::c_long) -> (i64, Vec<SeccompRule>) {
    (call, Vec::new())
}

/// A rule that matches if all of its conditions hold.
fn rule<const N: usize>(conditions: [SeccompCondition; N]) -> SeccompRule {
    SeccompRule::new(conditions.into()).expect("the rules are valid")
}

/// Compares the lower 32 bits of the argument at index `argument` with `value`.
fn condition(argument: u8, comparison: SeccompCmpOp, value: u64) -> SeccompCondition {
    SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value)
        .expect("the conditions are valid")
}

/// Holds if `flag` is set in the argument at index `argument`.
fn has_flag(argument: u8, flag: libc::c_int) -> SeccompCondition {
    let flag = u64::from(flag.cast_unsigned());
    condition(argument, SeccompCmpOp::MaskedEq(flag), flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vmm_without_namespaces_reaches_no_socket_and_changes_no_mode() {
        use std::os::unix::fs::PermissionsExt;
        use std::os::unix::net::{UnixListener, UnixStream};
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent");
        let _agent = UnixListener::bind(&path).unwrap();
        for has_namespaces in [true, false] {
            let tried = || {
                crate::sys::linux::confine::no_new_privileges().unwrap();
                Filter::for_vmms(has_namespaces).install().unwrap();
                UnixStream::pair().unwrap();
                let file = tempfile::tempfile().unwrap();
                file.set_permissions(PermissionsExt::from_mode(0o777)).unwrap();
                [
                    file.metadata().unwrap().permissions().mode() & 0o777 == 0o777,
                    UnixStream::connect(&path).is_ok(),
                    socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None).is_ok(),
                    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o777)).is_ok(),
                ]
            };
            let worked = std::thread::scope(|scope| scope.spawn(tried).join().unwrap());
            assert_eq!(worked, [has_namespaces; 4]);
        }
    }

    #[test]
    fn what_is_refused_fails_and_all_else_works() {
        let error = |status: libc::c_long| {
            assert_eq!(status, -1);
            io::Error::last_os_error().raw_os_error()
        };
        std::thread::spawn(move || {
            crate::sys::linux::confine::no_new_privileges().unwrap();
            Filter::for_vmms(true).install().unwrap();
            // SAFETY: signal 0 only checks the process.
            let killed = unsafe { libc::syscall(libc::SYS_kill, std::process::id(), 0) };
            assert_eq!(error(killed), Some(libc::EPERM));
            // SAFETY: the call has no arguments. It is `getpid` of x32.
            let x32 = unsafe { libc::syscall(0x4000_0000 | libc::SYS_getpid) };
            assert_eq!(error(x32), Some(libc::EPERM));
            let flags = libc::CLONE_NEWUSER | libc::SIGCHLD;
            // SAFETY: the filter refuses both calls. If it did not, a child would exit at once.
            let cloned = unsafe {
                [
                    libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0),
                    libc::syscall(libc::SYS_clone3, std::ptr::null::<libc::c_void>(), 0),
                ]
            };
            if cloned[0] == 0 {
                crate::sys::process::exit_now(0);
            }
            assert_eq!(cloned, [-1, -1]);
            assert_eq!(error(cloned[1]), Some(libc::ENOSYS));
            // Threads and files are not affected.
            assert!(std::thread::spawn(|| std::fs::metadata("/").is_ok()).join().unwrap());
        })
        .join()
        .unwrap();
    }

    #[test]
    fn a_page_is_kept_and_a_larger_hole_is_made() {
        use crate::sys::linux::files::make_hole;
        let page = rustix::param::page_size() as u64;
        let tried = move || {
            crate::sys::linux::confine::no_new_privileges().unwrap();
            Filter::for_vmms(true).deny_page_holes().install().unwrap();
            let file = tempfile::tempfile().unwrap();
            [page, 16 * page].map(|bytes| make_hole(&file, 0, bytes).map_err(|e| e.raw_os_error()))
        };
        assert_eq!(
            std::thread::spawn(tried).join().unwrap(),
            [Err(Some(libc::EOPNOTSUPP)), Ok(())]
        );
    }
}
