//! Reads from `/proc` how much memory is available, how much running processes use, and whether the kernel has killed
//! any for lack of memory. The engine uses these figures to decide whether another VM fits. One function also tunes the
//! allocator of the holder, the background process that runs a cluster's VMs and network.

use std::collections::HashMap;
use std::path::Path;

use super::cgroup;

/// The kernel's memory statistics (`proc_meminfo(5)`).
const MEMINFO: &str = "/proc/meminfo";

/// How much memory can be allocated right now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AvailableMemory {
    pub mib: u64,
    /// Whether the figure comes from a cgroup limit, such as a container's, that is tighter than the host's memory.
    pub limited_by_cgroup: bool,
}

/// Returns the kernel's estimate of the memory available without swapping, or the room left in this process's cgroups
/// if that is less.
pub(crate) fn available() -> Option<AvailableMemory> {
    let host = std::fs::read_to_string(MEMINFO).ok().and_then(|text| parse_available_mib(&text));
    lower_available(host, cgroup::available_mib(Path::new("/")))
}

fn lower_available(host_mib: Option<u64>, group_mib: Option<u64>) -> Option<AvailableMemory> {
    match (host_mib, group_mib) {
        (host, Some(mib)) if host.is_none_or(|host| mib < host) => {
            Some(AvailableMemory { mib, limited_by_cgroup: true })
        }
        (host, _) => host.map(|mib| AvailableMemory { mib, limited_by_cgroup: false }),
    }
}

/// How many processes the out-of-memory killer has killed since the host booted, in any cgroup.
pub(crate) fn out_of_memory_kills() -> Option<u64> {
    let counts = std::fs::read_to_string("/proc/vmstat").ok()?;
    counts.lines().find_map(|line| line.strip_prefix("oom_kill "))?.parse().ok()
}

fn parse_available_mib(meminfo: &str) -> Option<u64> {
    Some(parse_kib_field(meminfo, "MemAvailable:")? / 1024)
}

/// Maps each pid to the resident memory of its direct children, in MiB. Private and shared memory count, but mapped
/// files do not, because the kernel can reclaim those pages. Processes that cannot be read are skipped, so the map is
/// empty without `/proc`. A holder's children are its VMMs, so its entry shows how much its VMs already use.
pub(crate) fn children_resident_mib() -> HashMap<u32, u64> {
    let mut kib_by_parent: HashMap<u32, u64> = HashMap::new();
    let Ok(entries) = std::fs::read_dir("/proc") else { return HashMap::new() };
    for process in entries.flatten() {
        let is_process = process.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
        if is_process
            && let Ok(status) = std::fs::read_to_string(process.path().join("status"))
            && let Some((parent, kib)) = parse_parent_and_resident_kib(&status)
        {
            *kib_by_parent.entry(parent).or_default() += kib;
        }
    }
    kib_by_parent.into_iter().map(|(parent, kib)| (parent, kib / 1024)).collect()
}

/// Parses the parent's pid and the resident KiB from a `proc_pid_status(5)` file. Returns `None` for a zombie, which
/// has no memory.
fn parse_parent_and_resident_kib(status: &str) -> Option<(u32, u64)> {
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
    Some((parent, parse_kib_field(status, "RssAnon:")? + parse_kib_field(status, "RssShmem:")?))
}

/// Parses the number from a line such as `MemAvailable:    2097152 kB`.
fn parse_kib_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// Makes glibc serve every allocation of 128 KiB or more with a fresh mapping, whose pages cost nothing until they are
/// touched.
///
/// By default, glibc raises that threshold whenever a large block is freed, and soon takes even half-megabyte blocks
/// from its heap. It must then zero such a block itself, which makes all of it resident even if little of it is used.
/// Setting the threshold explicitly turns the adjustment off.
pub(crate) fn map_large_blocks() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes plain integers and only changes a setting of the allocator.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 * 1024);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_as_the_kernel_writes_it() {
        let text = "MemTotal:       16316416 kB\nMemFree:  1 kB\nMemAvailable:    2097152 kB\n";
        assert_eq!(parse_available_mib(text), Some(2048));
        assert_eq!(parse_available_mib("MemTotal: 1 kB\n"), None);
        assert_eq!(parse_available_mib("MemAvailable: much\n"), None);
        assert!(available().unwrap().mib > 0);
        let of = |mib, limited_by_cgroup| Some(AvailableMemory { mib, limited_by_cgroup });
        assert_eq!(lower_available(Some(2048), Some(300)), of(300, true));
        assert_eq!(lower_available(Some(2048), Some(4096)), of(2048, false));
        assert_eq!(
            (lower_available(Some(7), None), lower_available(None, Some(7))),
            (of(7, false), of(7, true))
        );
    }

    #[test]
    fn what_a_process_has_is_counted_without_its_files() {
        let status = "Name:\tqemu\nPPid:\t7\nVmRSS:\t   9999 kB\nRssAnon:\t    2048 kB\n\
                      RssFile:\t    5000 kB\nRssShmem:\t    1024 kB\n";
        assert_eq!(parse_parent_and_resident_kib(status), Some((7, 3072)));
        assert_eq!(parse_parent_and_resident_kib("Name:\tzombie\nPPid:\t7\n"), None);
    }

    #[test]
    fn this_process_counts_for_its_parent() {
        // The memory is written, so that it is resident.
        let held = std::hint::black_box(vec![1_u8; 8 << 20]);
        let parent = std::os::unix::process::parent_id();
        assert!(children_resident_mib()[&parent] >= 8, "{}", held.len());
    }
}
