//! Suggests the likely causes of a crash finding, such as a missing `fsync` of a directory. Nothing here does I/O.
//!
//! That a file differs from the uncrashed disk proves nothing by itself, because the workload may have changed it after
//! the crash point. The rules here therefore use other evidence:
//!
//! - A *lost mark* is an acknowledged change that is missing. It is explained by comparing each file on the crashed
//!   disk with the file that the program saw when it made the mark.
//! - Any other failure is treated as corruption. It is explained by blocks that reached the disk out of order, or by a
//!   file that matches neither its old nor its new version.
//!
//! If the evidence does not single out a cause, none is reported.
//!
//! A finding is a confirmed failure of the user's check on the disk that a power cut has left. The *uncrashed disk* has
//! every write of the workload. A *mark* is a line with which the workload records that the program has acknowledged a
//! change.

use std::collections::BTreeSet;

use super::files::{ComparedFile, FileChange};

const CAUSES_MAX: usize = 5;

/// What is known about a failing crash state.
#[derive(Default)]
pub(super) struct CrashEvidence<'a> {
    /// Each path's inode and size on three disks: `before` the workload, `crashed` and `uncrashed`. `differs` means
    /// that the last two disagree on its existence or content.
    pub files: &'a [ComparedFile],
    /// All file changes of the workload, in order. Empty if they are not known. A change covers one path between two
    /// marks: `marks_before` counts the marks that precede it, and `now` is the file at the next mark.
    pub changes: &'a [FileChange],
    pub marks_before_crash: usize,
    /// Whether the power was cut right after a mark, and the check passes if it is given fewer marks.
    pub loses_mark: bool,
    /// How many files the last writes before the crash have changed, including files that are not in `files`. This is
    /// not measured if a mark is lost.
    pub just_changed_count: usize,
    /// The files that own the unflushed blocks that the state has lost.
    pub lost_owners: BTreeSet<&'a str>,
    /// The files that own the unflushed blocks that the state has kept.
    pub kept_owners: BTreeSet<&'a str>,
}

impl CrashEvidence<'_> {
    /// Returns one sentence for each likely cause.
    pub(super) fn likely_causes(&self) -> Vec<String> {
        if self.loses_mark {
            return self.missing_syncs();
        }

        // The state has been shrunk to the fewest lost blocks that still fail, so the failure depends on each of them.
        // If no file has lost a block, look for an update that the crash has interrupted instead.
        let mut causes = Vec::new();
        if self.lost_owners.is_empty() {
            causes.extend(self.single_out(Self::half_done_update));
        } else {
            causes.extend(self.lost_owners.iter().filter_map(|path| self.unordered_write(path)));
        }

        // Many correct programs preallocate their logs, so this only counts if nothing else explains the failure.
        if causes.is_empty() {
            causes.extend(self.single_out(Self::unfilled_growth));
        }
        causes.truncate(CAUSES_MAX);
        causes
    }

    /// Applies `rule` to every file, and returns its cause if the evidence points to one file.
    ///
    /// Half-written files are normal after a crash: think of a debug log or a temporary file. So a file is only blamed
    /// if the last writes have changed it, and if it is either the only match or the only file that they have changed.
    fn single_out(&self, rule: fn(&Self, &ComparedFile) -> Option<String>) -> Option<String> {
        let suspects: Vec<_> =
            self.files.iter().filter(|file| rule(self, file).is_some()).collect();
        let is_ambiguous = suspects.len() > 1 && self.just_changed_count > 1;
        if is_ambiguous {
            return None;
        }
        let culprit = suspects.into_iter().find(|file| file.has_just_changed)?;
        rule(self, culprit)
    }

    /// Explains a lost mark by the files whose changes before the mark are missing.
    fn missing_syncs(&self) -> Vec<String> {
        // A new, empty file is usually a lock, so it only counts if nothing else explains the loss.
        let data_files = self.files.iter().filter(|file| !self.is_new_and_empty(file));
        let mut causes: Vec<_> = data_files.filter_map(|file| self.missing_sync(file)).collect();
        if causes.is_empty() {
            causes.extend(self.files.iter().filter_map(|file| self.missing_sync(file)));
        }

        if causes.len() > CAUSES_MAX {
            // It is not known which of these files the check needs, so listing only a few would mislead.
            let count = causes.len();
            return vec![format!("the changes to {count} files were not synced before the mark")];
        }
        causes
    }

    /// Whether the workload has created this file, and it was empty at the last mark.
    fn is_new_and_empty(&self, file: &ComparedFile) -> bool {
        let at_mark = self.last_marked_change(file).and_then(|change| change.now);
        file.before.is_none() && at_mark.is_some_and(|version| version.bytes == 0)
    }

    /// Says which sync was missing, if the crashed disk lacks a change that was made to this file before the last mark.
    fn missing_sync(&self, file: &ComparedFile) -> Option<String> {
        let (marked, later): (Vec<_>, Vec<_>) =
            self.changes_to(file).partition(|change| change.marks_before < self.marks_before_crash);
        let last_marked = marked.last()?;
        let path = &file.path;
        let unsynced_directory =
            |action: &str| format!("{path:?} was {action}, but its directory was not synced");

        // The file did not exist at the mark. If it is back after the crash, its deletion was lost.
        let Some(at_mark) = last_marked.now else {
            if last_marked.was_deleted && file.crashed.is_some() {
                return Some(unsynced_directory("deleted"));
            }
            return None;
        };

        // If the path is missing or leads to another inode than at the mark, the directory entry was lost.
        let Some(crashed) = file.crashed.filter(|crashed| crashed.inode == at_mark.inode) else {
            let naming =
                marked.iter().rfind(|change| change.was_renamed_here || change.was_created)?;
            if naming.was_renamed_here {
                return Some(unsynced_directory("renamed into place"));
            }
            return Some(format!("{path:?} was created, but it or its directory was not synced"));
        };

        // It is the right inode, so look at its content. Only its size is known from the time of the mark. A comparison
        // with the uncrashed disk is valid only if the workload did not change the file afterwards.
        let is_unchanged_later = later.iter().all(|change| change.was_only_closed);
        let lacks_data = crashed.bytes != at_mark.bytes
            || (file.differs && is_unchanged_later)
            || self.lost_owners.contains(path.as_str());
        // A file that was renamed here was written under its old path, so the rename stands for those writes.
        let was_written = marked.iter().any(|change| change.was_written || change.was_renamed_here);
        // A directory must be excluded, because it always seems to lack data: a `ComparedFile` gives its size as 0, and
        // a `FileChange` gives the real size.
        let is_directory = crashed.bytes == 0 && !file.differs && file.uncrashed.is_some();
        if lacks_data && was_written && !is_directory {
            if let Some(cause) = self.unnamed_write(path, at_mark.inode) {
                return Some(cause);
            }
            return Some(format!("{path:?} was written, but not synced before the mark"));
        }

        let has_new_attributes = marked.iter().any(|change| change.has_new_attributes);
        if has_new_attributes && file.attributes_differ && is_unchanged_later {
            return Some(format!(
                "the attributes of {path:?} were not synced before the mark: that takes fsync, not fdatasync"
            ));
        }
        None
    }

    /// Names a rename or a new file from before the last mark that has left no trace on the crashed disk.
    pub(super) fn lost_name(&self) -> Option<String> {
        for file in self.files {
            // The path must still be as it was before the workload, although it led to a new inode at the mark.
            if file.crashed != file.before {
                continue;
            }
            let Some(change) = self.last_marked_change(file) else { continue };
            let Some(at_mark) = change.now else { continue };
            if file.before.is_some_and(|before| before.inode == at_mark.inode) {
                continue;
            }

            let path = &file.path;
            if change.was_renamed_here {
                return Some(format!("the rename to {path:?}"));
            }
            if change.was_created {
                return Some(format!("the new file {path:?}"));
            }
        }
        None
    }

    /// Explains a lost block of `path` by a block that did reach the disk, in the same file or in another one.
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

    /// Recognizes an update that is not atomic, which has left the file between its old and its new version.
    fn half_done_update(&self, file: &ComparedFile) -> Option<String> {
        let path = &file.path;
        // The update that the crash may have interrupted lies between the last mark and the next one.
        let previous = self.last_marked_change(file);
        let current =
            self.changes_to(file).find(|change| change.marks_before == self.marks_before_crash);

        // Without a list of changes, only the versions at both ends of the workload are known. They can stand in for
        // the old and the new version as long as no mark has been made.
        let uses_workload_ends = self.changes.is_empty() && self.marks_before_crash == 0;
        // No update was in progress, so only an earlier one can be incomplete.
        if current.is_none() && !uses_workload_ends {
            return self.unfinished_writeback(file, previous?);
        }
        let old = previous.map_or(file.before, |change| change.now);
        let new = current.map_or(file.uncrashed, |change| change.now)?;

        // A missing file is only blamed if it existed both before and after the update.
        let Some(crashed) = file.crashed else {
            if file.before.is_some() && old.is_some() {
                return Some(format!(
                    "{path:?} was removed before its replacement was in place: rename over it instead"
                ));
            }
            return None;
        };

        // The remaining causes all leave the new inode in place, but shorter than the new version.
        let is_short = crashed.inode == new.inode && crashed.bytes < new.bytes;
        // A file that is still as it was before the workload is merely old, not half-written.
        let is_untouched = file.crashed == file.before;
        if !file.differs || !is_short || is_untouched {
            return None;
        }
        if current.is_some_and(|change| change.was_renamed_here) {
            return Some(self.renamed_too_early(path, crashed.inode));
        }
        match old {
            // The file still has its old size, so the update may not have begun.
            Some(old) if crashed.bytes == old.bytes => None,
            Some(old) if crashed.inode == old.inode && crashed.bytes < old.bytes => Some(format!(
                "{path:?} was truncated and rewritten in place: write a new file, sync it, and rename it instead"
            )),
            _ => Some(format!("{path:?} was only partly written when the power was cut")),
        }
    }

    /// Recognizes a file that was renamed into place before the last mark, but is still short. The program had finished
    /// that update, but the kernel may write its data back after the mark.
    fn unfinished_writeback(&self, file: &ComparedFile, change: &FileChange) -> Option<String> {
        let renamed = change.now?;
        let crashed = file.crashed?;
        let is_short = crashed.inode == renamed.inode && crashed.bytes < renamed.bytes;
        if change.was_renamed_here && file.differs && is_short {
            return Some(self.renamed_too_early(&file.path, crashed.inode));
        }
        None
    }

    /// Recognizes a file that has grown since the last mark, but whose new part contains only zeros.
    fn unfilled_growth(&self, file: &ComparedFile) -> Option<String> {
        let crashed = file.crashed?;
        let zeros_start = file.unfilled_from?;
        let old = self.last_marked_change(file).map_or(file.before, |change| change.now);
        let old_bytes = old.map_or(0, |version| version.bytes);

        if crashed.bytes > old_bytes && zeros_start <= old_bytes {
            let path = &file.path;
            return Some(format!(
                "{path:?} was extended before its data was written, so it ends in zeros"
            ));
        }
        None
    }

    fn renamed_too_early(&self, path: &str, inode: u64) -> String {
        self.unnamed_write(path, inode).unwrap_or_else(|| {
            format!("{path:?} was renamed into place before its content was synced")
        })
    }

    /// The more precise cause for a file that was written as an `O_TMPFILE`. The program may well have synced it, but
    /// btrfs ignores a sync while the file has no name.
    fn unnamed_write(&self, path: &str, inode: u64) -> Option<String> {
        // Linux reports changes to such a file under its inode number.
        let name = format!("/#{inode}");
        let was_unnamed =
            self.changes.iter().any(|change| change.was_written && change.path.ends_with(&name));
        was_unnamed.then(|| {
            format!("{path:?} was written as an O_TMPFILE, but not synced after it was linked")
        })
    }

    /// The last change to the file that a mark had followed by the time of the crash.
    fn last_marked_change(&self, file: &ComparedFile) -> Option<&FileChange> {
        self.changes_to(file).filter(|change| change.marks_before < self.marks_before_crash).last()
    }

    fn changes_to(&self, file: &ComparedFile) -> impl Iterator<Item = &FileChange> {
        self.changes.iter().filter(|change| change.path == file.path)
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
