//! Stores each distinct file of the releases' programs only once.
//!
//! Most examples and recipes do not change between two releases. A release's `programs/` directory therefore contains
//! only the files that no earlier release had. Its `SHA256SUMS` still lists all of them, and the checksum identifies
//! the stored copy. Before a release is checked, its complete directory is assembled from that list.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use super::{checksums, programs};
use crate::failure::{Failure, Outcome};
use crate::fs;

/// The program files that the releases store.
pub(super) struct StoredPrograms {
    paths_by_checksum: BTreeMap<String, PathBuf>,
}

impl StoredPrograms {
    /// Finds the program files in these release directories.
    pub(super) fn find(releases: &[PathBuf]) -> Outcome<Self> {
        let mut paths_by_checksum = BTreeMap::new();
        for release in releases {
            for path in program_paths(release)? {
                paths_by_checksum.insert(checksums::hash_file(&path)?, path);
            }
        }
        Ok(Self { paths_by_checksum })
    }

    /// Removes the program files of a new release that are stored already. Its checksums must be recorded first.
    pub(super) fn remove_duplicates_from(mut self, new_release: &Path) -> Outcome<()> {
        for path in program_paths(new_release)? {
            match self.paths_by_checksum.entry(checksums::hash_file(&path)?) {
                Entry::Occupied(_) => {
                    std::fs::remove_file(&path).map_err(Failure::io("remove", &path))?;
                }
                Entry::Vacant(entry) => {
                    entry.insert(path);
                }
            }
        }
        Ok(())
    }

    /// Makes `out` a copy of the directory `release` that has all of its programs.
    ///
    /// A program whose stored copy was changed or removed is left out, so the comparison of the checksums reports it.
    pub(super) fn assemble(&self, release: &Path, out: &Path) -> Outcome<()> {
        fs::remove_dir_if_exists(out)?;
        for file in fs::list_files(release)? {
            fs::copy(&release.join(&file), &out.join(&file))?;
        }

        for sample in checksums::listed_samples(release)? {
            let is_shared =
                sample.path.starts_with(programs::DIR) && !release.join(&sample.path).exists();
            if is_shared && let Some(stored) = self.paths_by_checksum.get(&sample.checksum) {
                fs::copy(stored, &out.join(&sample.path))?;
            }
        }
        Ok(())
    }
}

fn program_paths(release: &Path) -> Outcome<Vec<PathBuf>> {
    let dir = release.join(programs::DIR);
    Ok(fs::list_files(&dir)?.iter().map(|file| dir.join(file)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::releases::find_releases;

    /// Adds a release with these programs to `root`, as `releases add` does.
    fn add_release(root: &Path, name: &str, programs: &[(&str, &str)]) -> PathBuf {
        let stored = StoredPrograms::find(&find_releases(root).unwrap()).unwrap();
        let release = root.join("releases").join(name);
        for (file, text) in programs {
            fs::write(&release.join("programs").join(file), text).unwrap();
        }
        checksums::record(&release).unwrap();
        stored.remove_duplicates_from(&release).unwrap();
        release
    }

    /// Assembles the release in `out`, and counts the problems with its checksums.
    fn count_problems(root: &Path, release: &Path, out: &Path) -> usize {
        let stored = StoredPrograms::find(&find_releases(root).unwrap()).unwrap();
        stored.assemble(release, out).unwrap();
        checksums::find_problems(out).unwrap().len()
    }

    #[test]
    fn a_release_stores_only_new_programs_and_is_assembled_with_exactly_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        add_release(root, "old", &[("same.rs", "1"), ("edited.rs", "2"), ("gone.rs", "3")]);
        let new = add_release(root, "new", &[("same.rs", "1"), ("edited.rs", "4")]);
        assert_eq!(fs::list_files(&new.join("programs")).unwrap(), [Path::new("edited.rs")]);

        let out = root.join("assembled");
        assert_eq!(count_problems(root, &new, &out), 0);
        assert_eq!(
            fs::list_files(&out.join("programs")).unwrap(),
            ["edited.rs", "same.rs"].map(Path::new)
        );
        assert_eq!(fs::read_text(&out.join("programs/same.rs")).unwrap(), "1");
        assert_eq!(fs::read_text(&out.join("programs/edited.rs")).unwrap(), "4");
    }

    #[test]
    fn a_change_to_a_shared_program_fails_every_release_that_lists_it() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let old = add_release(root, "old", &[("same.rs", "1")]);
        let new = add_release(root, "new", &[("same.rs", "1")]);
        fs::write(&old.join("programs/same.rs"), "changed").unwrap();

        let out = root.join("assembled");
        assert_eq!(count_problems(root, &old, &out), 2);
        assert_eq!(count_problems(root, &new, &out), 1);
    }

    #[test]
    fn the_real_releases_are_complete_and_store_no_program_twice() {
        let root = crate::workspace_root();
        let releases = find_releases(&root).unwrap();
        assert!(releases.len() >= 2);

        let out = tempfile::tempdir().unwrap();
        let mut file_count = 0;
        for release in &releases {
            let problems = count_problems(&root, release, &out.path().join("release"));
            assert_eq!(problems, 0, "{}", release.display());
            file_count += program_paths(release).unwrap().len();
        }
        assert_eq!(StoredPrograms::find(&releases).unwrap().paths_by_checksum.len(), file_count);
    }
}
