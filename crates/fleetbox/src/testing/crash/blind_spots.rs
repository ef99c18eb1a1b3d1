//! Says which crashes a recording cannot show, given what its workload did.

use super::record::WorkloadRun;
use super::{CrashReport, CrashWarning, CrashWarningKind, FileSystem};
use crate::model::crash::CrashModel;

const BLIND_SPOTS_MAX: usize = 10;
/// What `guest/crash/commits.py` needs to hold a thread after each of its changes.
const COMMIT_NEEDS: &str = "needs Linux 5.9, and a workload that uses no debugger, real-time priority, CPU affinity or \
    RENAME_EXCHANGE";

/// A model that has not kept its promise is a warning. What no model promises is only listed, since a correct program could
/// do nothing to pass a strict test then.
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
    // The mount options of ext4 and XFS still sync each write and each change of a directory.
    if file_system != FileSystem::Btrfs {
        report.add_limit(format!(
            "the eager model may lack the state after an fallocate, a truncation or a change of attributes; it {COMMIT_NEEDS}"
        ));
        return;
    }
    let incomplete = CrashWarning::new(
        CrashWarningKind::ModelNotCovered,
        "the eager model has missed crashes between some directory changes or truncations on btrfs",
        &format!(
            "this {COMMIT_NEEDS}; otherwise use --models lazy,reordered, and test the eager model on ext4"
        ),
    );
    if !report.warnings.contains(&incomplete) {
        report.warnings.push(incomplete);
    }
}

fn list_blind_spots(run: &WorkloadRun) -> Vec<String> {
    let quoted = |path: &str| format!("{:?}", format!("{path:.200}"));
    let stores = |path: &String| format!("crashes between mmap stores to {}", quoted(path));
    let mut spots: Vec<_> = run.gaps.mapped.iter().take(BLIND_SPOTS_MAX).map(stores).collect();
    if run.gaps.may_map {
        spots.push("crashes between mmap stores, if there are any".to_owned());
    }
    // The other models only speak of the tested file system, on which this cannot happen.
    let created = run.changes.iter().flatten().find(|it| it.was_created && it.now.is_some());
    if let Some(file) = created.filter(|_| run.id.model == CrashModel::Portable) {
        let path = quoted(&file.path);
        spots.push(format!("the loss of a new file like {path} if its directory is not synced"));
    }
    spots
}
