//! Owns a filter of system calls that no VMM needs (seccomp(2)): calls that load code into the kernel, look into
//! other processes or make namespaces. It comes in addition to the VMMs' own filters, which are stricter and start
//! later. It must not know the program.

use std::io;

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp as Is, SeccompCondition,
    SeccompFilter, SeccompRule, sock_filter,
};

/// Refuses the calls of x32, which are the same calls with `__X32_SYSCALL_BIT` in their numbers. seccompiler takes them for
/// calls of x86-64, and has no ranges of numbers.
const REFUSE_X32: [(u32, u32, u8); 4] = [
    (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
    (libc::BPF_JMP | libc::BPF_JGE, 0x4000_0000, 1),
    (libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned(), 0),
    (libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
];

/// The system calls that are refused with `EPERM`.
const REFUSED: &[libc::c_long] = &[
    // The kernel's own code and time.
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
    // Other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    libc::SYS_pidfd_open,
    libc::SYS_kcmp,
    // Threads of a VMM signal each other by `tgkill`, or by `tkill` with musl. Landlock keeps these two inside.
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
    // Other calls that have been a way out of a confined process.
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

/// Further calls that are refused to a process without namespaces, because landlock does not concern them. A VMM gets all
/// of its sockets from the holder, and must not reach the user's D-Bus, ssh-agent or Docker, or the holder's own socket.
const REFUSED_WITHOUT_NAMESPACES: &[libc::c_long] = &[
    libc::SYS_connect,
    libc::SYS_bind,
    // A ring makes calls that no filter sees.
    libc::SYS_io_uring_setup,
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
    /// A filter that refuses the calls above, and kills a process that makes calls of another architecture. Without
    /// `may_connect` it also refuses [`REFUSED_WITHOUT_NAMESPACES`].
    pub(crate) fn for_vmms(may_connect: bool) -> Self {
        let always = |call: &libc::c_long| (*call, Vec::new());
        let mut refused: Vec<_> = REFUSED.iter().map(always).collect();
        refused
            .push((libc::SYS_clone, NEW_NAMESPACES.map(|flag| rule([has_flag(0, flag)])).into()));
        let mut programs = vec![
            REFUSE_X32.map(|(code, k, jf)| sock_filter { code: code as u16, jt: 0, jf, k }).into(),
            // A filter cannot read the flags of clone3, which are in memory. Without that call the C library uses clone.
            errno_program(libc::ENOSYS, [always(&libc::SYS_clone3)]),
        ];
        if !may_connect {
            refused.extend(REFUSED_WITHOUT_NAMESPACES.iter().map(always));
            // cloud-hypervisor asks a tap for its MTU by a local socket.
            refused.push((libc::SYS_socket, vec![rule([(0, Is::Ne, libc::AF_UNIX as u64)])]));
            // swtpm ends if this fails, so it does nothing and reports success.
            programs.push(errno_program(0, [always(&libc::SYS_fchmod)]));
        }
        programs.push(errno_program(libc::EPERM, refused));
        Self(programs)
    }

    /// Also refuses to punch a hole of one page into a file, as a file system without holes does. Larger holes, such as
    /// the clusters of a disk, are still made.
    pub(crate) fn keeping_pages(mut self) -> Self {
        let page = rule([
            has_flag(1, libc::FALLOC_FL_PUNCH_HOLE),
            (3, Is::Eq, rustix::param::page_size() as u64),
        ]);
        self.0.push(errno_program(libc::EOPNOTSUPP, [(libc::SYS_fallocate, vec![page])]));
        self
    }

    /// Installs the filter for this thread and what it starts. The thread must have given up new privileges before.
    /// Safe between fork and exec.
    pub(super) fn install(&self) -> io::Result<()> {
        let installed = self.0.iter().try_for_each(|program| seccompiler::apply_filter(program));
        installed.map_err(|_| io::Error::last_os_error())
    }
}

/// A program by which each call returns `errno` if it has no rules, or if one of them holds.
fn errno_program(
    errno: i32,
    calls: impl IntoIterator<Item = (i64, Vec<SeccompRule>)>,
) -> BpfProgram {
    let (calls, fail) = (calls.into_iter().collect(), SeccompAction::Errno(errno.cast_unsigned()));
    let filter = |arch| SeccompFilter::new(calls, SeccompAction::Allow, fail, arch)?.try_into();
    std::env::consts::ARCH.try_into().and_then(filter).expect("the filters are valid")
}

/// Holds if all comparisons do. Each is of the lower half of the argument with that number.
fn rule<const N: usize>(all: [(u8, Is, u64); N]) -> SeccompRule {
    let all =
        all.map(|(at, is, value)| SeccompCondition::new(at, SeccompCmpArgLen::Dword, is, value));
    all.into_iter()
        .collect::<Result<_, _>>()
        .and_then(SeccompRule::new)
        .expect("the rules are valid")
}

fn has_flag(argument: u8, flag: libc::c_int) -> (u8, Is, u64) {
    let flag = flag.cast_unsigned().into();
    (argument, Is::MaskedEq(flag), flag)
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
            Filter::for_vmms(true).keeping_pages().install().unwrap();
            let file = tempfile::tempfile().unwrap();
            [page, 16 * page].map(|bytes| make_hole(&file, 0, bytes).map_err(|e| e.raw_os_error()))
        };
        assert_eq!(
            std::thread::spawn(tried).join().unwrap(),
            [Err(Some(libc::EOPNOTSUPP)), Ok(())]
        );
    }
}
