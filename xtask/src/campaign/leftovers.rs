//! Finds the processes, files and mounts on this host that belong to a campaign's VMs. Nothing here changes them.

use std::fs::DirEntry;
use std::path::Path;
use std::time::Duration;

use super::cli::CampaignCli;
use crate::failure::{Failure, Outcome};

/// How long processes may take to exit and remove their files, after the command that stopped them has returned.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The parts of the state directory that have entries named after clusters or snapshots.
pub(super) const STATE_SUBDIRS: [&str; 3] = ["clusters", "memory", "snapshots"];

/// What a process does for a cluster. The warden is the parent of the holder, which is the parent of the VMMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Warden,
    Holder,
    Vmm,
}

pub(super) struct ClusterProcess {
    pub pid: u32,
    pub role: Role,
}

/// Finds the processes of all clusters whose names begin with `prefix`.
pub(super) fn processes(prefix: &str) -> Vec<ClusterProcess> {
    let mut processes = Vec::new();
    for entry in entries(Path::new("/proc")) {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
        let Some(parent) = parent_pid(pid) else { continue };

        // The warden and the holder have the same title, so only the parent tells them apart.
        let role = match (has_holder_title(pid, prefix), has_holder_title(parent, prefix)) {
            (true, true) => Role::Holder,
            (true, false) => Role::Warden,
            (false, true) => Role::Vmm,
            (false, false) => continue,
        };
        processes.push(ClusterProcess { pid, role });
    }
    processes
}

/// Returns the PID of one process with this role, among the clusters whose names begin with `prefix`.
pub(super) fn find_process(prefix: &str, role: Role) -> Option<u32> {
    let process = processes(prefix).into_iter().find(|process| process.role == role)?;
    Some(process.pid)
}

/// Whether the process's command line is `fleetbox-holder CLUSTER`, as one argument or as two.
fn has_holder_title(pid: u32, prefix: &str) -> bool {
    let command_line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    command_line.starts_with(format!("fleetbox-holder\0{prefix}").as_bytes())
        || command_line.starts_with(format!("fleetbox-holder {prefix}").as_bytes())
}

/// Returns `None` if the process has exited.
fn parent_pid(pid: u32) -> Option<u32> {
    // The line is `PID (NAME) STATE PARENT ...`. The name may contain spaces and parentheses, so search from the end.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(1)?.parse().ok()
}

/// Waits until nothing on this host belongs to a VM or snapshot whose name begins with `prefix`.
pub(super) async fn wait_until_gone(cli: &CampaignCli, prefix: &str) -> Outcome<()> {
    let began = tokio::time::Instant::now();
    let mut interval = FIRST_POLL_INTERVAL;
    loop {
        let leftovers = find_leftovers(cli, prefix);
        if leftovers.is_empty() {
            return Ok(());
        }
        if began.elapsed() > CLEANUP_TIMEOUT {
            return Err(Failure::new(format!("left behind:\n  {}", leftovers.join("\n  "))));
        }
        tokio::time::sleep(interval).await;
        interval *= 2;
    }
}

/// Returns a description of each process, file and mount.
fn find_leftovers(cli: &CampaignCli, prefix: &str) -> Vec<String> {
    let mut leftovers = Vec::new();
    for ClusterProcess { pid, role } in processes(prefix) {
        leftovers.push(format!("process {pid}, a {role:?}"));
    }

    for subdir in STATE_SUBDIRS {
        for entry in entries(&cli.state_dir().join(subdir)) {
            // Hidden entries count too.
            if entry.file_name().to_string_lossy().trim_start_matches('.').starts_with(prefix) {
                leftovers.push(entry.path().display().to_string());
            }
        }
    }

    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    leftovers.extend(mounts.lines().filter(|line| line.contains(prefix)).map(str::to_owned));
    leftovers
}

/// Lists a directory. Errors are ignored, because the directory or its entries may disappear at any time.
pub(super) fn entries(dir: &Path) -> Vec<DirEntry> {
    match std::fs::read_dir(dir) {
        Ok(entries) => entries.flatten().collect(),
        Err(_) => Vec::new(),
    }
}
