//! Computes how much more memory this process may use under the limits of its control groups (cgroups(7)), such as a
//! container's limit. Both cgroup v1 and v2 are supported.
//!
//! `/proc/self/cgroup` names the process's group, and `/proc/self/mountinfo` shows where the hierarchy of groups is
//! mounted. A limit on any ancestor of the group also applies, so the tightest one wins.

use std::path::{Path, PathBuf};

/// The file names that one cgroup version uses for its memory controller.
struct MemoryFiles {
    file_system: &'static str,
    /// The files that hold a group's limits. Without a limit, a file is absent, holds no number, or holds a huge one.
    limits: &'static [&'static str],
    usage: &'static str,
    /// The keys in `memory.stat` that count the page cache, which the kernel reclaims before it kills anything.
    cached: [&'static str; 2],
}

const VERSIONS: [MemoryFiles; 2] = [
    MemoryFiles {
        file_system: "cgroup2",
        // Above `memory.max` the kernel kills processes, and above `memory.high` it throttles them.
        limits: &["memory.max", "memory.high"],
        usage: "memory.current",
        cached: ["active_file", "inactive_file"],
    },
    MemoryFiles {
        file_system: "cgroup",
        limits: &["memory.limit_in_bytes"],
        usage: "memory.usage_in_bytes",
        cached: ["total_active_file", "total_inactive_file"],
    },
];

/// Returns how many more MiB this process and its children may use, or `None` if no group has a limit. `root` is `/`,
/// or a fake tree in tests.
pub(crate) fn available_mib(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).ok();
    let memberships = read("proc/self/cgroup")?;
    let mountinfo = read("proc/self/mountinfo")?;

    let mut free_bytes_by_group = Vec::new();
    for line in mountinfo.lines() {
        let Some(mount) = parse_cgroup_mount(line, &memberships) else { continue };
        let groups =
            mount.own_group.ancestors().take_while(|dir| dir.starts_with(mount.mount_point));
        for group in groups {
            if let Ok(relative) = group.strip_prefix("/")
                && let Some(bytes) = free_bytes(&root.join(relative), mount.files)
            {
                free_bytes_by_group.push(bytes);
            }
        }
    }
    free_bytes_by_group.into_iter().min().map(|bytes| bytes >> 20)
}

/// A mounted cgroup hierarchy that can have memory limits.
struct CgroupMount<'a> {
    files: &'static MemoryFiles,
    mount_point: &'a Path,
    /// The directory of this process's group, at or below `mount_point`.
    own_group: PathBuf,
}

/// Parses a line of `mountinfo`. Returns `None` unless it mounts cgroup v2 or the v1 memory controller. `memberships`
/// is the content of `/proc/self/cgroup`.
fn parse_cgroup_mount<'a>(line: &'a str, memberships: &str) -> Option<CgroupMount<'a>> {
    // The format is `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS` (proc_pid_mountinfo(5)).
    let (mount_fields, file_system_fields) = line.split_once(" - ")?;
    let mut mount_fields = mount_fields.split(' ');
    let mounted_group = mount_fields.nth(3)?;
    let mount_point = Path::new(mount_fields.next()?);
    let mut file_system_fields = file_system_fields.split(' ');
    let file_system = file_system_fields.next()?;
    let options = file_system_fields.nth(1)?;

    let files = VERSIONS.iter().find(|version| version.file_system == file_system)?;
    let is_v1 = file_system == "cgroup";
    if is_v1 && !lists_memory(options) {
        return None;
    }

    // In a container, the mount may show only a subtree, while the group's path still starts at the top of the
    // hierarchy. Remove the part that the mount does not show. If the group is outside that subtree, the mount's top
    // group stands in for it.
    let group = find_own_group(memberships, is_v1)?;
    let relative = Path::new(group).strip_prefix(mounted_group).unwrap_or(Path::new(""));
    Some(CgroupMount { files, mount_point, own_group: mount_point.join(relative) })
}

/// Finds the path of this process's group. Each line of `memberships` is `ID:CONTROLLERS:PATH`. v1 has a line for each
/// hierarchy, and v2 has a single line without controllers.
fn find_own_group(memberships: &str, is_v1: bool) -> Option<&str> {
    memberships.lines().find_map(|line| {
        let (_id, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let is_wanted = if is_v1 { lists_memory(controllers) } else { controllers.is_empty() };
        is_wanted.then_some(group)
    })
}

/// Whether a comma-separated list contains the memory controller.
fn lists_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// Returns how far a group is below its own limit, or `None` if it has no limit.
fn free_bytes(group: &Path, files: &MemoryFiles) -> Option<u64> {
    let read = |name: &str| std::fs::read_to_string(group.join(name)).ok();
    let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
    let limit = files.limits.iter().filter_map(|name| number(name)).min()?;

    // The usage includes the page cache. That can be reclaimed, so count it as free.
    let stat = read("memory.stat").unwrap_or_default();
    let mut cached = 0;
    for line in stat.lines() {
        if let Some((key, bytes)) = line.split_once(' ')
            && files.cached.contains(&key)
        {
            cached += bytes.parse::<u64>().unwrap_or(0);
        }
    }
    let used = number(files.usage)?.saturating_sub(cached);
    Some(limit.saturating_sub(used))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A tree with these files, each as its path and its text.
    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    fn available(files: &[(&str, &str)]) -> Option<u64> {
        available_mib(tree(files).path())
    }

    const SECOND: (&str, &str) =
        ("proc/self/mountinfo", "30 24 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw\n");

    #[test]
    fn the_tightest_group_on_the_way_up_counts() {
        let limit = (1536 * MIB).to_string();
        let half = (512 * MIB).to_string();
        let stat = format!("anon 1\nactive_file {}\ninactive_file {}\n", 100 * MIB, 28 * MIB);
        let service = "sys/fs/cgroup/user.slice/a.service";
        let mut files = vec![
            SECOND,
            ("proc/self/cgroup", "0::/user.slice/a.service/worker\n"),
            ("sys/fs/cgroup/user.slice/a.service/worker/memory.max", "max\n"),
            ("sys/fs/cgroup/user.slice/a.service/worker/memory.current", "5\n"),
            ("sys/fs/cgroup/user.slice/a.service/memory.max", &limit),
            ("sys/fs/cgroup/user.slice/a.service/memory.current", &half),
            ("sys/fs/cgroup/user.slice/a.service/memory.stat", &stat),
        ];
        assert_eq!(available(&files), Some(1536 - 512 + 128), "{service}");
        let high = (700 * MIB).to_string();
        let taken = (600 * MIB).to_string();
        files.push(("sys/fs/cgroup/user.slice/memory.high", &high));
        files.push(("sys/fs/cgroup/user.slice/memory.current", &taken));
        assert_eq!(available(&files), Some(100), "the slice above is nearer to its limit");
    }

    #[test]
    fn a_container_sees_its_own_group_as_the_top_or_by_its_outer_name() {
        let limit = (2048 * MIB).to_string();
        let taken = MIB.to_string();
        let limits = [
            ("sys/fs/cgroup/memory.max", limit.as_str()),
            ("sys/fs/cgroup/memory.current", taken.as_str()),
        ];
        let inner = [&[SECOND, ("proc/self/cgroup", "0::/\n")][..], &limits].concat();
        assert_eq!(available(&inner), Some(2047));

        let mounts = "41 32 0:33 /docker/7f /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n\
                      42 32 0:34 /docker/7f /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n";
        let outer = [
            ("proc/self/mountinfo", mounts),
            ("proc/self/cgroup", "5:cpu:/docker/7f\n4:memory:/docker/7f\n0::/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", &limit),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", &taken),
            ("sys/fs/cgroup/memory/memory.stat", "active_file 9\ntotal_active_file 1048576\n"),
        ];
        assert_eq!(available(&outer), Some(2048));
    }

    #[test]
    fn without_a_limit_or_a_controller_there_is_no_answer() {
        assert_eq!(available(&[]), None);
        let group = ("proc/self/cgroup", "0::/a\n");
        let max = ("sys/fs/cgroup/a/memory.max", "max\n");
        let current = ("sys/fs/cgroup/a/memory.current", "7\n");
        assert_eq!(available(&[SECOND, group, max, current]), None);
        assert_eq!(available(&[SECOND, group]), None, "as in a hybrid hierarchy");
    }

    /// Run by the next test in a group of its own.
    #[test]
    #[ignore = "another test starts it in a control group"]
    fn tell() {
        eprintln!("available: {:?}", available_mib(Path::new("/")));
    }

    /// A control group with a limit of 300 MiB, and a shell command that enters it.
    fn limited_group(name: &str) -> Option<(PathBuf, String)> {
        let made = ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"].into_iter().find_map(|top| {
            let group = Path::new(top).join(format!("fleetbox-{name}-{}", std::process::id()));
            std::fs::create_dir(&group).ok()?;
            let limits = ["memory.limit_in_bytes", "memory.max"];
            let limited = limits.iter().any(|name| {
                group.join(name).exists() && std::fs::write(group.join(name), "300M").is_ok()
            });
            if !limited {
                std::fs::remove_dir(&group).unwrap();
            }
            limited.then_some(group)
        });
        let group = made?;
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$@\"", group.display());
        Some((group, enter))
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "only a new process can be in another group")]
    fn the_kernels_own_limit_is_read() {
        let Some((group, enter)) = limited_group("limit") else {
            return crate::base::skip::skipped(
                "this process may not make a control group with a limit",
            );
        };
        let told = std::process::Command::new("sh")
            .args(["-c", &enter, "sh", std::env::current_exe().unwrap().to_str().unwrap()])
            .args(["--exact", "sys::linux::cgroup::tests::tell", "--ignored", "--nocapture"])
            .output();
        std::fs::remove_dir(&group).unwrap();
        let told = String::from_utf8(told.unwrap().stderr).unwrap();
        let mib = told.split_once("available: Some(").and_then(|(_, rest)| rest.split_once(')'));
        let mib: u64 = mib.expect(&told).0.parse().unwrap();
        assert!((200..=300).contains(&mib), "{told}");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "only a new process can be in another group")]
    fn a_kill_for_lack_of_memory_is_counted() {
        use std::os::unix::process::ExitStatusExt;
        let Some((group, enter)) = limited_group("kill") else {
            return crate::base::skip::skipped(
                "this process may not make a control group with a limit",
            );
        };
        let before = crate::sys::memory::out_of_memory_kills().unwrap();
        // `tail` keeps the whole line, which never ends.
        let ended = std::process::Command::new("sh")
            .args(["-c", &enter, "sh", "tail", "-n", "1", "/dev/zero"])
            .status();
        std::fs::remove_dir(&group).unwrap();
        assert_eq!(ended.unwrap().signal(), Some(libc::SIGKILL));
        assert!(crate::sys::memory::out_of_memory_kills().unwrap() > before);
    }
}
