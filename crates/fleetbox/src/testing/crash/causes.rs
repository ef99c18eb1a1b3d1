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
    /// How many files the last writes have changed, including those that are not in `files`. Unknown if a mark is lost.
    pub just_changed_count: usize,
    /// The owners of the unflushed blocks that the state lacks, and of those that it has.
    pub lost_owners: BTreeSet<&'a str>,
    pub kept_owners: BTreeSet<&'a str>,
}

impl CrashEvidence<'_> {
    pub(super) fn likely_causes(&self) -> Vec<String> {
        if self.loses_mark {
            return self.missing_syncs();
        }
        // The state is shrunk, so the failure depends on each of its lost blocks.
        let mut causes: Vec<_> = if self.lost_owners.is_empty() {
            self.single_out(Self::half_done_update).into_iter().collect()
        } else {
            self.lost_owners.iter().filter_map(|path| self.unordered_write(path)).collect()
        };
        // Many correct programs preallocate their logs, so this only counts if nothing else explains the failure.
        if causes.is_empty() {
            causes.extend(self.single_out(Self::unfilled_growth));
        }
        causes.truncate(CAUSES_MAX);
        causes
    }

    /// Half-written files are normal after a crash: think of a debug log or a temporary file. So one is only blamed if the
    /// last writes have changed it, and either no other file is half written, or no other file has changed.
    fn single_out(&self, describe: fn(&Self, &ComparedFile) -> Option<String>) -> Option<String> {
        let suspects: Vec<_> =
            self.files.iter().filter(|file| describe(self, file).is_some()).collect();
        if suspects.len() > 1 && self.just_changed_count > 1 {
            return None;
        }
        describe(self, suspects.into_iter().find(|file| file.has_just_changed)?)
    }

    fn missing_syncs(&self) -> Vec<String> {
        // A new, empty file is usually a lock, so it only counts if nothing else explains the loss.
        let is_new_and_empty = |file: &&ComparedFile| {
            let at_mark = self.last_marked_change(file).and_then(|change| change.now);
            file.before.is_none() && at_mark.is_some_and(|version| version.bytes == 0)
        };
        let not_locks = self.files.iter().filter(|file| !is_new_and_empty(file));
        let mut causes: Vec<_> = not_locks.filter_map(|file| self.missing_sync(file)).collect();
        if causes.is_empty() {
            causes.extend(self.files.iter().filter_map(|file| self.missing_sync(file)));
        }
        if causes.len() > CAUSES_MAX {
            // Nothing says which of them the check needs, so a selection would mislead.
            let count = causes.len();
            return vec![format!("the changes to {count} files were not synced before the mark")];
        }
        causes
    }

    /// A rename or creation before the last mark, of which the crashed disk shows nothing.
    pub(super) fn lost_name(&self) -> Option<String> {
        self.files.iter().filter(|file| file.crashed == file.before).find_map(|file| {
            let last = self.last_marked_change(file)?;
            let path = &file.path;
            match (file.before, last.now?) {
                (Some(old), new) if old.inode == new.inode => None,
                _ if last.was_renamed_here => Some(format!("the rename to {path:?}")),
                _ => last.was_created.then(|| format!("the new file {path:?}")),
            }
        })
    }

    fn last_marked_change(&self, file: &ComparedFile) -> Option<&FileChange> {
        self.changes_to(file).filter(|change| change.marks_before < self.marks_before_crash).last()
    }

    /// A program may well have synced an `O_TMPFILE`, but btrfs ignores that while the file has no name.
    fn unnamed_write(&self, path: &str, inode: u64) -> Option<String> {
        // Linux reports such a file under its inode number.
        let name = format!("/#{inode}");
        let was_unnamed = self.changes.iter().any(|it| it.was_written && it.path.ends_with(&name));
        was_unnamed.then(|| {
            format!("{path:?} was written as an O_TMPFILE, but not synced after it was linked")
        })
    }

    fn renamed_too_early(&self, path: &str, inode: u64) -> String {
        self.unnamed_write(path, inode).unwrap_or_else(|| {
            format!("{path:?} was renamed into place before its content was synced")
        })
    }

    fn unfilled_growth(&self, file: &ComparedFile) -> Option<String> {
        let old = self.last_marked_change(file).map_or(file.before, |change| change.now);
        let old_bytes = old.map_or(0, |version| version.bytes);
        let has_only_grown = file.crashed?.bytes > old_bytes && file.unfilled_from? <= old_bytes;
        let path = &file.path;
        has_only_grown.then(|| {
            format!("{path:?} was extended before its data was written, so it ends in zeros")
        })
    }

    fn changes_to(&self, file: &ComparedFile) -> impl Iterator<Item = &FileChange> {
        self.changes.iter().filter(|change| change.path == file.path)
    }

    fn missing_sync(&self, file: &ComparedFile) -> Option<String> {
        let (earlier, later): (Vec<_>, Vec<_>) =
            self.changes_to(file).partition(|change| change.marks_before < self.marks_before_crash);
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
        if lacks_data && was_written && !is_directory {
            let unsynced = || format!("{path:?} was written, but not synced before the mark");
            return Some(self.unnamed_write(path, at_mark.inode).unwrap_or_else(unsynced));
        }
        let has_new_attributes = earlier.iter().any(|change| change.has_new_attributes);
        (has_new_attributes && file.attributes_differ && is_final).then(|| {
            format!("the attributes of {path:?} were not synced before the mark: that takes fsync, not fdatasync")
        })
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
        let previous = self.last_marked_change(file);
        let current =
            self.changes_to(file).find(|change| change.marks_before == self.marks_before_crash);
        if current.is_none() && (self.marks_before_crash > 0 || !self.changes.is_empty()) {
            // The update is over, but the kernel may write it back after the mark.
            let renamed = previous.filter(|change| change.was_renamed_here)?.now?;
            let crashed = file.crashed?;
            let is_short =
                file.differs && crashed.inode == renamed.inode && crashed.bytes < renamed.bytes;
            return is_short.then(|| self.renamed_too_early(path, crashed.inode));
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
            return Some(self.renamed_too_early(path, crashed.inode));
        }
        match old {
            Some(old) if crashed.bytes == old.bytes => None,
            Some(old) if crashed.inode == old.inode && crashed.bytes < old.bytes => Some(format!(
                "{path:?} was truncated and rewritten in place: write a new file, sync it, and rename it instead"
            )),
            _ => Some(format!("{path:?} was only partly written when the power was cut")),
        }
    }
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
            now: version(now),
            ..FileChange::default()
        }
    }

    /// The shapes are from before the workload, the crash and the end. With a mark, the crash loses it.
    fn cause(shapes: [Shape; 3], changes: &[FileChange], marks: usize) -> String {
        let [before, crashed, uncrashed] = shapes.map(version);
        let files = &[ComparedFile {
            path: "f".into(),
            differs: true,
            has_just_changed: true,
            before,
            crashed,
            uncrashed,
            ..ComparedFile::default()
        }];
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

    fn new_file(path: &str, crashed: Shape, at_end: Shape) -> (ComparedFile, FileChange) {
        let file = ComparedFile {
            path: path.into(),
            differs: true,
            has_just_changed: true,
            crashed: version(crashed),
            uncrashed: version(at_end),
            ..ComparedFile::default()
        };
        (file, FileChange { path: path.into(), ..change(0, "create", at_end) })
    }

    fn causes_of(new_files: Vec<(ComparedFile, FileChange)>, marks: usize) -> Vec<String> {
        let (files, changes): (Vec<_>, Vec<_>) = new_files.into_iter().unzip();
        let evidence = CrashEvidence {
            just_changed_count: files.iter().filter(|file| file.has_just_changed).count(),
            files: &files,
            changes: &changes,
            marks_before_crash: marks,
            loses_mark: marks > 0,
            ..Default::default()
        };
        evidence.likely_causes()
    }

    #[test]
    fn a_lost_lock_file_is_not_blamed_beside_lost_data() {
        let lock = || new_file("lock", ABSENT, (1, 0));
        let causes = causes_of(vec![lock(), new_file("log", ABSENT, (2, 4))], 1);
        assert!(matches!(&causes[..], [cause] if cause.contains("log")), "{causes:?}");
        assert_eq!(causes_of(vec![lock()], 1).len(), 1);
    }

    #[test]
    fn none_of_many_unsynced_files_is_singled_out() {
        let files = (1..=6).map(|inode| new_file(&inode.to_string(), ABSENT, (inode, 4)));
        let causes = causes_of(files.collect(), 1);
        assert_eq!(causes, ["the changes to 6 files were not synced before the mark"]);
    }

    #[test]
    fn a_half_written_file_that_the_check_has_accepted_is_not_blamed() {
        let mut debug_log = new_file("debug", (1, 0), (1, 4));
        debug_log.0.has_just_changed = false;
        let causes = causes_of(vec![debug_log, new_file("data", (2, 2), (2, 4))], 0);
        assert_eq!(causes, ["\"data\" was only partly written when the power was cut"]);
    }

    #[test]
    fn neither_of_two_half_written_files_is_blamed_if_both_have_just_changed() {
        let files = vec![new_file("table", (1, 0), (1, 4)), new_file("log", (2, 2), (2, 4))];
        assert_eq!(causes_of(files, 0), [""; 0]);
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
