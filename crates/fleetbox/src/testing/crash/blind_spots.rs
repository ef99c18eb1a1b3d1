//! Tells the user which crashes a recording cannot produce, given what its workload did.
//!
//! Depending on how serious such a gap is, it appears in the report in one of three ways:
//!
//! - A *warning* says that a writeback model has broken its promise. It makes a strict test, which accepts no doubtful
//!   pass, inconclusive.
//! - A *limit* says that the model may lack a few states. The report then does not claim that every state was checked.
//! - A *blind spot* is a crash that no model promises, such as one between two `mmap` stores. It is only listed, since
//!   a correct program could otherwise do nothing to pass a strict test.
//!
//! A recording lists the disk requests of one run of the user's workload under a *writeback model*, a policy for when
//! the kernel writes data back. The *eager* model promises that each system call reaches the disk before the next. The
//! *portable* model turns off ext4's safeguards.

use super::record::WorkloadRun;
use super::{CrashReport, CrashWarning, CrashWarningKind, FileSystem};
use crate::model::crash::CrashModel;

const BLIND_SPOTS_MAX: usize = 10;
/// What `guest/crash/commits.py` requires. For the eager model, it pauses a thread after each change to a file, until
/// the file system has committed that change.
const COMMIT_NEEDS: &str = "needs Linux 5.9, and a workload that uses no debugger, real-time priority, CPU affinity or \
    RENAME_EXCHANGE";

/// Adds the gaps of one recording to the report, unless it already lists them.
pub(super) fn add_to_report(run: &WorkloadRun, file_system: FileSystem, report: &mut CrashReport) {
    if run.gaps.lacks_commits {
        report_missed_commits(file_system, report);
    }
    if run.gaps.has_shared_commits {
        let limit = "two threads changed files at the same time, and the eager model may lack the state with only one of those changes";
        report.add_limit(limit.to_owned());
    }
    if run.gaps.lacks_flag_changes {
        let limit = "the eager model has no state after a `chattr`; on btrfs it needs Linux 5.13 with kprobes, and no lockdown";
        report.add_limit(limit.to_owned());
    }

    for spot in list_blind_spots(run) {
        if report.blind_spots.len() < BLIND_SPOTS_MAX && !report.blind_spots.contains(&spot) {
            report.blind_spots.push(spot);
        }
    }
}

fn report_missed_commits(file_system: FileSystem, report: &mut CrashReport) {
    // On ext4 and XFS, the eager model's mount options still sync each write and each change of a directory, so few
    // states are missing. btrfs ignores the `dirsync` option, so the model fails there.
    if file_system != FileSystem::Btrfs {
        report.add_limit(format!(
            "the eager model may lack the state after an fallocate, a truncation or a change of attributes; it {COMMIT_NEEDS}"
        ));
        return;
    }

    let warning = CrashWarning::new(
        CrashWarningKind::ModelNotCovered,
        "the eager model has missed crashes between some directory changes or truncations on btrfs",
        &format!(
            "this {COMMIT_NEEDS}; otherwise use --models lazy,reordered, and test the eager model on ext4"
        ),
    );
    if !report.warnings.contains(&warning) {
        report.warnings.push(warning);
    }
}

fn list_blind_spots(run: &WorkloadRun) -> Vec<String> {
    let mut spots = Vec::new();
    for path in run.gaps.mapped.iter().take(BLIND_SPOTS_MAX) {
        spots.push(format!("crashes between mmap stores to {}", quote_path(path)));
    }
    if run.gaps.may_map {
        spots.push("crashes between mmap stores, if there are any".to_owned());
    }

    // POSIX lets a new file vanish if its directory is not synced, but none of the supported file systems does that. So
    // this only matters in the portable model, which also speaks for other file systems.
    if run.id.model == CrashModel::Portable {
        let changes = run.changes.as_deref().unwrap_or_default();
        let created = changes.iter().find(|change| change.was_created && change.now.is_some());
        if let Some(change) = created {
            let path = quote_path(&change.path);
            spots
                .push(format!("the loss of a new file like {path} if its directory is not synced"));
        }
    }
    spots
}

/// Shortens and escapes a path that comes from the guest.
fn quote_path(path: &str) -> String {
    let shortened = format!("{path:.200}");
    format!("{shortened:?}")
}
