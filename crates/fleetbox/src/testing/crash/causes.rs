//! Owns the likely causes of a finding. It is pure, and says nothing where the evidence is not enough.
//!
//! A file that differs from the uncrashed disk is no evidence by itself: the workload may have changed it after the crash
//! point. So a lost mark is explained by what the program saw at that mark, and corruption by a file that is in neither its old
//! nor its new shape.

use std::collections::BTreeSet;

use super::files::{ComparedFile, FileChange};

const CAUSES_MAX: usize = 5;

#[derive(Default)]
pub(super) struct CrashEvidence<'a> {
    pub files: &'a [ComparedFile],
    /// Everything that the workload did, in order; empty if that is not known.
    pub changes: &'a [FileChange],
    pub marks_before_crash: usize,
    /// Whether the power was cut right after a mark, and the check passes without some of the marks.
    pub loses_mark: bool,
    /// The owners of the unflushed blocks that the state lacks, and of those that it has.
    pub lost_owners: BTreeSet<&'a str>,
    pub kept_owners: BTreeSet<&'a str>,
}

impl CrashEvidence<'_> {
    pub(super) fn likely_causes(&self) -> Vec<String> {
        if self.loses_mark {
            return self
                .files
                .iter()
                .filter_map(|file| self.missing_sync(file))
                .take(CAUSES_MAX)
                .collect();
        }
        // The state is shrunk, so the failure depends on each of its lost blocks.
        if !self.lost_owners.is_empty() {
            return self
                .lost_owners
                .iter()
                .filter_map(|path| self.unordered_write(path))
                .take(CAUSES_MAX)
                .collect();
        }
        self.files.iter().filter_map(|file| self.half_done_update(file)).take(CAUSES_MAX).collect()
    }

    fn changes_of(&self, file: &ComparedFile) -> impl Iterator<Item = &FileChange> {
        self.changes.iter().filter(|change| change.path == file.path)
    }

    fn missing_sync(&self, file: &ComparedFile) -> Option<String> {
        let (earlier, later): (Vec<_>, Vec<_>) =
            self.changes_of(file).partition(|change| change.marks_before < self.marks_before_crash);
        let last = earlier.last()?;
        let path = &file.path;
        let unsynced_directory =
            |what: &str| format!("{path:?} was {what}, but its directory was not synced");
        let Some(at_mark) = last.now else {
            return (last.was_deleted && file.crashed.is_some())
                .then(|| unsynced_directory("deleted"));
        };
        let Some(crashed) = file.crashed.filter(|crashed| crashed.inode == at_mark.inode) else {
            let naming =
                earlier.iter().rfind(|change| change.was_renamed_here || change.was_created)?;
            return Some(if naming.was_renamed_here {
                unsynced_directory("renamed into place")
            } else {
                format!("{path:?} was created, but it or its directory was not synced")
            });
        };
        let is_final = later.iter().all(|change| change.was_only_closed);
        let lacks_data = crashed.bytes != at_mark.bytes
            || (file.differs && is_final)
            || self.lost_owners.contains(path.as_str());
        let was_written =
            earlier.iter().any(|change| change.was_written || change.was_renamed_here);
        let is_directory = crashed.bytes == 0 && !file.differs && file.uncrashed.is_some();
        (lacks_data && was_written && !is_directory)
            .then(|| format!("{path:?} was written, but not synced before the mark"))
    }

    fn unordered_write(&self, path: &str) -> Option<String> {
        if self.kept_owners.contains(path) {
            return Some(format!(
                "only part of the writes to {path:?} reached the disk: blocks that share one sync can arrive in any order"
            ));
        }
        let other = self.kept_owners.first()?;
        Some(format!(
            "{other:?} reached the disk before {path:?}: there is no sync between the two writes"
        ))
    }

    fn half_done_update(&self, file: &ComparedFile) -> Option<String> {
        let path = &file.path;
        // The crash came between these two versions. Without the changes, only the ends of the workload are known.
        let previous = self
            .changes_of(file)
            .filter(|change| change.marks_before < self.marks_before_crash)
            .last();
        let current =
            self.changes_of(file).find(|change| change.marks_before == self.marks_before_crash);
        if current.is_none() && (self.marks_before_crash > 0 || !self.changes.is_empty()) {
            // The update is over, but the kernel may write it back after the mark.
            let renamed = previous.filter(|change| change.was_renamed_here)?.now?;
            let crashed = file.crashed?;
            let is_short =
                file.differs && crashed.inode == renamed.inode && crashed.bytes < renamed.bytes;
            return is_short.then(|| renamed_too_early(path));
        }
        let old = previous.map_or(file.before, |change| change.now);
        let new = current.map_or(file.uncrashed, |change| change.now)?;
        let Some(crashed) = file.crashed else {
            return (file.before.is_some() && old.is_some())
                .then(|| format!("{path:?} was removed before its replacement was in place: rename over it instead"));
        };
        if !file.differs
            || crashed.inode != new.inode
            || crashed.bytes >= new.bytes
            || file.crashed == file.before
        {
            return None;
        }
        if current.is_some_and(|change| change.was_renamed_here) {
            return Some(renamed_too_early(path));
        }
        match old {
            Some(old) if crashed.bytes == old.bytes => None,
            Some(old) if crashed.bytes < old.bytes => Some(format!(
                "{path:?} was truncated and rewritten in place: write a new file, sync it, and rename it instead"
            )),
            _ => Some(format!("{path:?} was only partly written when the power was cut")),
        }
    }
}

fn renamed_too_early(path: &str) -> String {
    format!("{path:?} was renamed into place before its content was synced")
}

#[cfg(test)]
mod tests {
    use super::super::files::FileVersion;
    use super::*;

    /// An inode and a size. Inode 0 is no file.
    type Shape = (u64, u64);
    const ABSENT: Shape = (0, 0);

    fn version((inode, bytes): Shape) -> Option<FileVersion> {
        (inode != 0).then_some(FileVersion { inode, bytes })
    }

    fn change(marks_before: usize, what: &str, now: Shape) -> FileChange {
        FileChange {
            path: "f".into(),
            marks_before,
            was_created: what == "create",
            was_written: what == "write",
            was_renamed_here: what == "rename",
            was_deleted: what == "delete",
            was_only_closed: false,
            now: version(now),
        }
    }

    /// The shapes are from before the workload, the crash and the end. With a mark, the crash loses it.
    fn cause(shapes: [Shape; 3], changes: &[FileChange], marks: usize) -> String {
        let [before, crashed, uncrashed] = shapes.map(version);
        let files = &[ComparedFile { path: "f".into(), differs: true, before, crashed, uncrashed }];
        let evidence = CrashEvidence {
            files,
            changes,
            marks_before_crash: marks,
            loses_mark: marks > 0,
            ..Default::default()
        };
        evidence.likely_causes().concat()
    }

    #[test]
    fn each_textbook_bug_gets_its_own_cause() {
        for (shapes, what, marks, expected) in [
            ([(1, 4), (1, 4), (2, 4)], "rename", 1, "renamed into place, but its directory"),
            ([ABSENT, ABSENT, (2, 4)], "create", 1, "was created"),
            ([ABSENT, (1, 4), ABSENT], "delete", 1, "was deleted"),
            ([(1, 4), (1, 4), (1, 4)], "write", 1, "not synced before the mark"),
            ([(1, 4), (1, 0), (1, 4)], "write", 0, "truncated and rewritten"),
            ([(1, 4), (1, 6), (1, 8)], "write", 0, "only partly written"),
            ([(1, 4), (2, 0), (2, 4)], "rename", 0, "before its content was synced"),
            ([(1, 4), ABSENT, (2, 4)], "rename", 0, "removed before its replacement"),
        ] {
            let cause = cause(shapes, &[change(0, what, shapes[2])], marks);
            assert!(cause.contains(expected), "{cause:?} lacks {expected:?}");
        }
    }

    #[test]
    fn a_file_that_changes_only_after_the_crash_is_not_blamed() {
        let synced_twice = [change(0, "write", (1, 8)), change(1, "write", (1, 12))];
        assert_eq!(cause([(1, 4), (1, 8), (1, 12)], &synced_twice, 1), "");
        assert_eq!(cause([(1, 4), (1, 8), (1, 12)], &synced_twice, 0), "");
        assert_eq!(cause([ABSENT, ABSENT, (2, 4)], &[change(1, "create", (2, 4))], 1), "");
        assert_eq!(cause([(1, 4), (1, 4), (2, 4)], &[], 1), "");
    }
}
