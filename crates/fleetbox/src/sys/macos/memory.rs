//! Owns reading how much memory the host has available and how much its processes use. It must not decide who gets memory.

use std::collections::HashMap;

use super::sysctl;

/// The memory that can be taken now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AvailableMemory {
    pub mib: u64,
    /// Always false: there are no control groups.
    pub of_group: bool,
}

/// The share of the memory that the kernel counts as free when it decides whether memory is scarce (`memory_pressure(1)`
/// prints the same share).
pub(crate) fn available() -> Option<AvailableMemory> {
    let (bytes, percent) =
        (sysctl::number(c"hw.memsize")?, sysctl::number(c"kern.memorystatus_level")?);
    Some(AvailableMemory { mib: (bytes >> 20) * percent.min(100) / 100, of_group: false })
}

/// Not counted by this kernel.
pub(crate) fn out_of_memory_kills() -> Option<u64> {
    None
}

/// The memory that the children of each process have touched, in MiB by the parent's pid. A process that cannot be read
/// is left out.
pub(crate) fn children_resident_mib() -> HashMap<u32, u64> {
    let mut bytes_by_parent: HashMap<u32, u64> = HashMap::new();
    for pid in pids() {
        if let Some((parent, bytes)) = parent_and_resident_bytes(pid) {
            *bytes_by_parent.entry(parent).or_default() += bytes;
        }
    }
    bytes_by_parent.into_iter().map(|(parent, bytes)| (parent, bytes >> 20)).collect()
}

fn pids() -> Vec<libc::pid_t> {
    // SAFETY: without a buffer the call only counts.
    let count = unsafe { libc::proc_listallpids(std::ptr::null_mut(), 0) };
    // Processes may start meanwhile.
    let mut pids: Vec<libc::pid_t> = vec![0; usize::try_from(count).unwrap_or(0) + 64];
    let bytes = libc::c_int::try_from(size_of_val(&*pids)).unwrap_or(0);
    // SAFETY: the buffer has that many bytes.
    let count = unsafe { libc::proc_listallpids(pids.as_mut_ptr().cast(), bytes) };
    pids.truncate(usize::try_from(count).unwrap_or(0));
    pids
}

/// The parent's pid and the resident bytes.
fn parent_and_resident_bytes(pid: libc::pid_t) -> Option<(u32, u64)> {
    // SAFETY: all-zero is a valid value of a structure of numbers.
    let mut info: libc::proc_taskallinfo = unsafe { std::mem::zeroed() };
    let bytes = libc::c_int::try_from(size_of_val(&info)).ok()?;
    // SAFETY: the structure has that many bytes and lives through the call.
    let read = unsafe {
        libc::proc_pidinfo(pid, libc::PROC_PIDTASKALLINFO, 0, (&raw mut info).cast(), bytes)
    };
    (read == bytes).then_some((info.pbsd.pbi_ppid, info.ptinfo.pti_resident_size))
}

/// The allocator of macOS needs no such setting.
pub(crate) fn map_large_blocks() {}
