//! Reads how much memory is available on a Mac, and how much running processes use. The engine uses these figures to
//! decide whether another VM fits. `sys/linux/memory.rs` offers the same functions.

use std::collections::HashMap;

use super::sysctl;

/// How much memory can be allocated right now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AvailableMemory {
    pub mib: u64,
    /// Whether the figure comes from a cgroup limit. Always false, because macOS has no cgroups.
    pub limited_by_cgroup: bool,
}

/// Returns the memory that the kernel counts as free when it assesses memory pressure. The kernel reports it as a
/// percentage, the same one that `memory_pressure(1)` prints.
pub(crate) fn available() -> Option<AvailableMemory> {
    let total_mib = sysctl::number(c"hw.memsize")? >> 20;
    let free_percent = sysctl::number(c"kern.memorystatus_level")?.min(100);
    Some(AvailableMemory { mib: total_mib * free_percent / 100, limited_by_cgroup: false })
}

/// Always `None`, because macOS does not count processes that it kills for lack of memory.
pub(crate) fn out_of_memory_kills() -> Option<u64> {
    None
}

/// Maps each pid to the resident memory of its direct children, in MiB. Processes that cannot be read are skipped. The
/// VMMs of a cluster share one parent, so its entry shows how much those VMs already use.
pub(crate) fn children_resident_mib() -> HashMap<u32, u64> {
    let mut bytes_by_parent: HashMap<u32, u64> = HashMap::new();
    for pid in pids() {
        if let Some((parent, bytes)) = parent_and_resident_bytes(pid) {
            *bytes_by_parent.entry(parent).or_default() += bytes;
        }
    }
    bytes_by_parent.into_iter().map(|(parent, bytes)| (parent, bytes >> 20)).collect()
}

/// Lists all processes.
fn pids() -> Vec<libc::pid_t> {
    // SAFETY: without a buffer the call only counts.
    let count = unsafe { libc::proc_listallpids(std::ptr::null_mut(), 0) };
    // Leave room for processes that start between the two calls.
    let mut pids: Vec<libc::pid_t> = vec![0; usize::try_from(count).unwrap_or(0) + 64];
    let bytes = libc::c_int::try_from(size_of_val(&*pids)).unwrap_or(0);
    // SAFETY: the buffer has that many bytes.
    let count = unsafe { libc::proc_listallpids(pids.as_mut_ptr().cast(), bytes) };
    pids.truncate(usize::try_from(count).unwrap_or(0));
    pids
}

/// Returns a process's parent pid and resident memory, or `None` if it cannot be read.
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

/// Does nothing. The Linux version tunes glibc's allocator, and the macOS allocator needs no such setting.
pub(crate) fn map_large_blocks() {}
