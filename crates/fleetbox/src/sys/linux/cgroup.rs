//! Owns reading how much memory the control groups of this process leave it (cgroups(7)), in both versions of the
//! kernel's interface. It must not decide who gets memory.

use std::path::{Path, PathBuf};

/// The files of one version of the memory controller.
struct MemoryFiles {
    file_system: &'static str,
    /// The limits of a group. Where a group has none, they are absent, not a number, or far above any memory.
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` that count cached files, which the kernel drops before it kills anything.
    cached: [&'static str; 2],
}

const VERSIONS: [MemoryFiles; 2] = [
    MemoryFiles {
        file_system: "cgroup2",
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

/// The memory in MiB that this process and its children may still take by the limits of its control groups and of all
/// groups above them. `None` if no group has a limit. `root` is `/`, or a made-up tree.
pub(crate) fn available_mib(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).ok();
    let (groups, mounts) = (read("proc/self/cgroup")?, read("proc/self/mountinfo")?);
    let free = mounts.lines().filter_map(|mount| {
        let (files, top, group) = parse_cgroup_mount(mount, &groups)?;
        let below = |dir: &PathBuf| dir.starts_with(top);
        let ways = std::iter::successors(Some(group), |dir| dir.parent().map(Path::to_owned));
        let inside = |dir: PathBuf| Some(root.join(dir.strip_prefix("/").ok()?));
        ways.take_while(below).filter_map(inside).filter_map(|dir| free_bytes(&dir, files)).min()
    });
    free.min().map(|bytes| bytes >> 20)
}

/// The directory where a line of `mountinfo` mounts control groups, and this process's own group below it. In a
/// container the mount may begin at that group (`proc_pid_mountinfo(5)`).
fn parse_cgroup_mount<'a>(
    mount: &'a str,
    groups: &str,
) -> Option<(&'static MemoryFiles, &'a Path, PathBuf)> {
    let (place, kind) = mount.split_once(" - ")?;
    let mut place = place.split(' ').skip(3);
    let (begins, top) = (place.next()?, Path::new(place.next()?));
    let mut kind = kind.split(' ');
    let (file_system, options) = (kind.next()?, kind.nth(1)?);
    let files = VERSIONS.iter().find(|version| version.file_system == file_system)?;
    let is_first = file_system == "cgroup";
    if is_first && !options.split(',').any(|option| option == "memory") {
        return None;
    }
    let group = groups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let controls = controllers.split(',').any(|controller| controller == "memory");
        (if is_first { controls } else { controllers.is_empty() }).then_some(group)
    })?;
    let below = Path::new(group).strip_prefix(begins).unwrap_or(Path::new(""));
    Some((files, top, top.join(below)))
}

/// What a group with a limit may still take.
fn free_bytes(group: &Path, files: &MemoryFiles) -> Option<u64> {
    let read = |name: &str| std::fs::read_to_string(group.join(name)).ok();
    let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
    let limit = files.limits.iter().filter_map(|name| number(name)).min()?;
    let stat = read("memory.stat").unwrap_or_default();
    let counts = stat.lines().filter_map(|line| line.split_once(' '));
    let cached = counts.filter(|(name, _)| files.cached.contains(name));
    let cached: u64 = cached.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
    Some(limit.saturating_sub(number(files.usage)?.saturating_sub(cached)))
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
        let (limit, half) = ((1536 * MIB).to_string(), (512 * MIB).to_string());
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
        let (high, taken) = ((700 * MIB).to_string(), (600 * MIB).to_string());
        files.push(("sys/fs/cgroup/user.slice/memory.high", &high));
        files.push(("sys/fs/cgroup/user.slice/memory.current", &taken));
        assert_eq!(available(&files), Some(100), "the slice above is nearer to its limit");
    }

    #[test]
    fn a_container_sees_its_own_group_as_the_top_or_by_its_outer_name() {
        let (limit, taken) = ((2048 * MIB).to_string(), MIB.to_string());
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
