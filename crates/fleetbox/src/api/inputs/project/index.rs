//! Keeps an index of a project's files in the state directory. It caches their digests, so that only changed files are
//! read, and it remembers which files are *outputs* of the tests. All others are *sources*, on which a setup depends.
//!
//! Outputs must be left out, or a test that writes into the project would make its setup run again every time. But a
//! file does not show who wrote it, and mistaking a user's edit for an output would let a test pass on a stale
//! snapshot. So a file is only an output if all of these hold:
//!
//! - It was created during a test run.
//! - git does not track it.
//! - No source resembles it (see [`FileKind`]).
//!
//! An output becomes a source as soon as git tracks it, or it changes between two test runs. If the index is lost,
//! outputs may count as sources, which is safe.
//!
//! git is not asked which files have changed, because its own index can be told to assume that a file is unchanged.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::listing::ListedFile;
use super::runs::ProjectRuns;
use super::test_code;
use crate::api::inputs::digests::{BLOCK_BYTES, digest, hash_file};
use crate::api::inputs::memo;
use crate::api::inputs::stamp::{append_stamp, changed_at, is_stamp_reliable};
use crate::engine::Engine;

/// The most that one update reads. Files beyond that are compared by their metadata instead of their content.
const READ_BYTES_MAX: u64 = 2 << 30;
/// Takes the place of the digest of an empty file.
const EMPTY: &str = "empty";
const EXECUTABLE_BIT: u32 = 0o100;

/// The index's entry for one file.
#[derive(Default)]
pub(super) struct IndexedFile {
    /// A digest of the metadata that the file had when it was last read. Empty if the file had changed so recently that
    /// another write might not update its timestamps.
    stamp: String,
    /// The digest of the file's current content.
    content: String,
    /// The digest of its latest content that was not an output of a test or setup. Empty if it never had such content.
    pub source: String,
    /// Like `source`, but without the tests in the file. Empty if it contains no tests.
    pub source_without_tests: String,
    is_output: bool,
}

/// The real paths of the files that the running setup is known to have written.
#[derive(Default)]
pub(in crate::api) struct SetupOutputs {
    /// It has reported writing these, for example as the target of a shell redirection.
    pub written: HashSet<PathBuf>,
    /// These changed while it ran, and it then copied them to a guest.
    pub built: HashSet<PathBuf>,
}

/// Brings a project's index up to date with a new listing of its files.
pub(super) struct IndexUpdate<'a> {
    pub root: &'a Path,
    pub files: &'a [ListedFile],
    pub listed_at: SystemTime,
    pub runs: &'a ProjectRuns,
    pub outputs: &'a SetupOutputs,
}

impl IndexUpdate<'_> {
    /// Updates the stored index. Returns an entry for each of the files, in the same order.
    pub(super) fn run(&self, project_id: &str) -> Vec<IndexedFile> {
        let memo_name = format!("{project_id}-index");
        // When many tests start together, this lock lets the first one read the changed files for all of them.
        let _lock = Engine::lock_own_setup_memo(&memo_name);
        let stored = Engine::own_setup_memo(&memo_name).unwrap_or_default();
        let old_text = stored.as_str().unwrap_or_default();

        let names: Vec<_> = self.files.iter().map(|file| self.name(file)).collect();
        let mut entries = self.find_or_create_entries(&names, old_text);

        let mut reader = BoundedReader { bytes_left: READ_BYTES_MAX, block: vec![0; BLOCK_BYTES] };
        let mut new_text = String::new();
        for ((file, name), entry) in self.files.iter().zip(&names).zip(&mut entries) {
            self.refresh(entry, file, &mut reader);
            append_line(&mut new_text, name, entry);
        }
        if new_text != old_text {
            memo::write(&memo_name, &new_text.into());
        }
        entries
    }

    /// Returns each file's entry in the old index. For a new file, creates one and decides whether it is an output.
    fn find_or_create_entries(&self, names: &[String], old_text: &str) -> Vec<IndexedFile> {
        let mut known: BTreeMap<_, _> = old_text.lines().filter_map(parse_line).collect();
        let mut entries = Vec::new();
        let mut new_output_indices = Vec::new();
        for (file, name) in self.files.iter().zip(names) {
            if let Some(entry) = known.remove(name.as_str()) {
                entries.push(entry);
                continue;
            }
            // Some file systems do not record a creation time.
            let created = file.metadata.created().unwrap_or(changed_at(&file.metadata));
            let is_output = !file.is_tracked && self.runs.were_active_at(created);
            if is_output {
                new_output_indices.push(entries.len());
            }
            entries.push(IndexedFile { is_output, ..IndexedFile::default() });
        }
        if new_output_indices.is_empty() {
            return entries;
        }

        // The user may have saved a new source while the tests were running, and a wildcard in the build may pick it
        // up. So a new file that resembles an existing source counts as a source after all.
        let mut source_kinds = HashSet::new();
        for (name, entry) in names.iter().zip(&entries) {
            if !entry.is_output
                && let Some(kind) = FileKind::from_name(name)
            {
                source_kinds.insert(kind);
            }
        }
        for index in new_output_indices {
            let kind = FileKind::from_name(&names[index]);
            let resembles_source = kind.is_some_and(|kind| source_kinds.contains(&kind));
            entries[index].is_output = !resembles_source;
        }
        entries
    }

    /// Reads a file if its metadata has changed, and decides whether the new content is a source or an output.
    fn refresh(&self, entry: &mut IndexedFile, file: &ListedFile, reader: &mut BoundedReader) {
        // `git add` leaves a file's metadata alone, so the stamp must include whether git tracks it.
        let mut metadata = vec![u8::from(file.is_tracked)];
        append_stamp(&file.metadata, &mut metadata);
        let stamp = digest(metadata);
        if stamp == entry.stamp {
            return;
        }

        // If the file cannot be read, its metadata stands in for its content.
        let content = reader.content(file).unwrap_or_else(|| stamp.clone());
        // An empty stamp matches nothing, so the next update reads the file again.
        entry.stamp =
            if is_stamp_reliable(&file.metadata, self.listed_at) { stamp } else { String::new() };

        // `git add` turns an output into a source without changing its content.
        let was_added_to_git = file.is_tracked && (entry.is_output || entry.source.is_empty());
        if content == entry.content && !was_added_to_git {
            return;
        }
        entry.content = content;

        // An output only remains one while git does not track it, and every change to it happens during a test run.
        if file.is_tracked || !self.runs.were_active_at(changed_at(&file.metadata)) {
            entry.is_output = false;
        }

        // What the tests or the setup have written is not stored in `source`, so it never counts as a change.
        if entry.is_output || self.is_written_by_setup(entry, file) {
            return;
        }
        entry.source.clone_from(&entry.content);
        entry.source_without_tests = test_code::digest_without_tests(file).unwrap_or_default();
    }

    /// Whether the file's new content can be put down to the running setup, and ignored. A file that git tracks is
    /// always a source, whoever has written it.
    fn is_written_by_setup(&self, entry: &IndexedFile, file: &ListedFile) -> bool {
        if file.is_tracked {
            return false;
        }
        // A program may have read the file before the setup overwrote it. So a reported write is only ignored if the
        // file had no content from the user.
        let had_no_user_content = entry.source.is_empty() || entry.source == EMPTY;
        let is_scratch_file = had_no_user_content && self.outputs.written.contains(&file.path);
        // A built file needs no such condition: its copy to a guest has made it an input of its own.
        is_scratch_file || self.outputs.built.contains(&file.path)
    }

    /// The file's name in the index: its path below the root, escaped if it is not one line of valid UTF-8.
    fn name(&self, file: &ListedFile) -> String {
        let root_and_slash_bytes = self.root.as_os_str().len() + 1;
        let relative = &file.path.as_os_str().as_bytes()[root_and_slash_bytes..];
        match std::str::from_utf8(relative) {
            Ok(name) if !name.contains('\n') => name.to_owned(),
            _ => relative.escape_ascii().to_string(),
        }
    }
}

/// What a wildcard such as `src/**/*.c` would select a file by. Two files of the same kind *resemble* each other.
#[derive(PartialEq, Eq, Hash)]
struct FileKind<'a> {
    /// `None` for a file directly in the project's root.
    top_directory: Option<&'a str>,
    extension: Option<&'a std::ffi::OsStr>,
}

impl<'a> FileKind<'a> {
    /// Returns `None` for a file that resembles no other. That is a file without an extension that is either directly
    /// in the root, or capitalized like `Makefile`.
    fn from_name(name: &'a str) -> Option<Self> {
        let top_directory = name.split_once('/').map(|(top, _)| top);
        let extension = Path::new(name).extension();
        let file_name = name.rsplit('/').next()?;
        let is_capitalized = file_name.starts_with(char::is_uppercase);
        if extension.is_none() && (top_directory.is_none() || is_capitalized) {
            return None;
        }
        Some(Self { top_directory, extension })
    }
}

/// Hashes files until it has read [`READ_BYTES_MAX`] in total.
struct BoundedReader {
    bytes_left: u64,
    block: Vec<u8>,
}

impl BoundedReader {
    /// Returns the digest of a file, or `None` if it is unreadable or would exceed the limit.
    ///
    /// Like git, this includes the executable bit, but not the owner or the other mode bits, which differ between
    /// checkouts.
    fn content(&mut self, file: &ListedFile) -> Option<String> {
        if file.metadata.is_symlink() {
            let target = file.path.read_link().ok()?;
            return Some(digest(target.as_os_str().as_bytes()));
        }
        if file.metadata.len() == 0 {
            return Some(EMPTY.to_owned());
        }

        self.bytes_left = self.bytes_left.checked_sub(file.metadata.len())?;
        let mut bytes = hash_file(&file.path, file.metadata.len(), &mut self.block).ok()?;
        bytes.push(u8::from(file.metadata.mode() & EXECUTABLE_BIT != 0));
        Some(digest(bytes))
    }
}

/// Appends one entry to the index's text. The index has a plain line for each file, because a debug build takes seconds
/// to parse that many JSON objects. The name comes last, since it may contain spaces.
fn append_line(text: &mut String, name: &str, entry: &IndexedFile) {
    let IndexedFile { stamp, content, source, source_without_tests, is_output } = entry;
    _ = writeln!(text, "{stamp} {content} {source} {source_without_tests} {is_output} {name}");
}

/// Parses a line from [`append_line`] into the file's name and its entry.
fn parse_line(line: &str) -> Option<(&str, IndexedFile)> {
    let mut fields = line.splitn(6, ' ');
    let entry = IndexedFile {
        stamp: fields.next()?.to_owned(),
        content: fields.next()?.to_owned(),
        source: fields.next()?.to_owned(),
        source_without_tests: fields.next()?.to_owned(),
        is_output: fields.next()?.parse().ok()?,
    };
    Some((fields.next()?, entry))
}
