//! Owns finding what a campaign's machines have on this host: processes, files and mounts. It must not change them.

use std::path::PathBuf;
use std::time::Duration;

use super::cli::CampaignCli;
use crate::failure::{Failure, Outcome};

/// How long processes may take to end and to remove their files, after the command that ended them.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// A process that works for the campaign's machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Warden,
    Holder,
    Vmm,
}

/// The processes that work for machines whose names begin with `prefix`.
pub(super) fn processes(prefix: &str) -> Vec<(u32, Role)> {
    let pids = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let is_holder = |pid: u32| {
        let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words.starts_with(format!("fleetbox-holder\0{prefix}").as_bytes())
            || words.starts_with(format!("fleetbox-holder {prefix}").as_bytes())
    };
    pids.filter_map(|pid| {
        let parent = parent_pid(pid)?;
        let role = match (is_holder(pid), is_holder(parent)) {
            (true, true) => Role::Holder,
            (true, false) => Role::Warden,
            (false, true) => Role::Vmm,
            (false, false) => return None,
        };
        Some((pid, role))
    })
    .collect()
}

/// The parent in `/proc/PID/stat`: the second field after the name, which is in parentheses and may have any characters.
fn parent_pid(pid: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

/// Waits until nothing on this host belongs to machines whose names begin with `prefix`.
pub(super) async fn wait_until_gone(field: &CampaignCli, prefix: &str) -> Outcome<()> {
    let began = tokio::time::Instant::now();
    let mut pause = Duration::from_millis(10);
    loop {
        let left = find_leftovers(field, prefix);
        if left.is_empty() {
            return Ok(());
        }
        if began.elapsed() > CLEANUP_TIMEOUT {
            return Err(Failure::new(format!("left behind:\n  {}", left.join("\n  "))));
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
}

fn find_leftovers(field: &CampaignCli, prefix: &str) -> Vec<String> {
    let mut left: Vec<String> =
        processes(prefix).iter().map(|(pid, role)| format!("process {pid}, a {role:?}")).collect();
    let named = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().trim_start_matches('.').starts_with(prefix))
    };
    for part in ["clusters", "memory", "snapshots"] {
        let entries = std::fs::read_dir(field.home().join(part)).into_iter().flatten().flatten();
        left.extend(
            entries.map(|entry| entry.path()).filter(named).map(|path| path.display().to_string()),
        );
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    left.extend(mounts.lines().filter(|line| line.contains(prefix)).map(str::to_owned));
    left
}
