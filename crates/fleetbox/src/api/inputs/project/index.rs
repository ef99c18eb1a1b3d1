//! Remembers each file of a project, so that only changed files are read, and tells outputs of the tests from sources.
//!
//! Nothing says who wrote a file, and mistaking an edit for an output would be a false pass. So a file is only an output
//! if it was created during a test run, git does not track it, and no source looks like it. It becomes a source as soon
//! as git tracks it, or it changes between two runs. If the index is lost, outputs may count as sources, which is safe.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::listing::ListedFile;
use super::runs::ProjectRuns;
use super::test_code;
use crate::api::inputs::digests::digest;
use crate::api::inputs::memo;
use crate::api::inputs::scan::{
    BLOCK_BYTES, append_stamp, changed_at, hash_file, is_stamp_reliable,
};
use crate::engine::Engine;

/// Once an update has read this much, the remaining files are compared by their times.
const READ_BYTES_MAX: u64 = 2 << 30;
/// Stands for the digest of an empty file.
const EMPTY: &str = "empty";
const EXECUTABLE_BIT: u32 = 0o100;

#[derive(Default)]
pub(super) struct IndexedFile {
    /// Of the metadata that `content` belongs to. Empty if the file was too young for that to prove anything.
    stamp: String,
    content: String,
    /// The latest content that no test run wrote. Empty if there was none.
    pub source: String,
    /// The same without its tests. Empty if it has none.
    pub source_without_tests: String,
    is_output: bool,
}

/// Files that a setup is known to have written.
#[derive(Default)]
pub(in crate::api) struct SetupOutputs {
    /// It has named them as outputs.
    pub written: HashSet<PathBuf>,
    /// They changed while it ran, and then it copied them.
    pub built: HashSet<PathBuf>,
}

pub(super) struct IndexUpdate<'a> {
    pub root: &'a Path,
    pub files: &'a [ListedFile],
    pub listed_at: SystemTime,
    pub runs: &'a ProjectRuns,
    pub outputs: &'a SetupOutputs,
}

impl IndexUpdate<'_> {
    /// Returns an entry for each of the files, and stores them.
    pub(super) fn run(&self, project_id: &str) -> Vec<IndexedFile> {
        let memo_name = format!("{project_id}-index");
        // Of many tests that start together, only the first one has to read the changed files.
        let _lock = Engine::lock_own_setup_memo(&memo_name);
        let stored = Engine::own_setup_memo(&memo_name).unwrap_or_default();
        let old_text = stored.as_str().unwrap_or_default();
        let mut known: BTreeMap<_, _> = old_text.lines().filter_map(parse_line).collect();

        let names: Vec<_> = self.files.iter().map(|file| self.name(file)).collect();
        let mut entries = Vec::new();
        let mut new_outputs = Vec::new();
        for (file, name) in self.files.iter().zip(&names) {
            let entry = known.remove(name.as_str()).unwrap_or_else(|| {
                // Some file systems have no creation time.
                let created = file.metadata.created().unwrap_or(changed_at(&file.metadata));
                let is_output = !file.is_tracked && self.runs.were_active_at(created);
                new_outputs.extend(is_output.then_some(entries.len()));
                IndexedFile { is_output, ..IndexedFile::default() }
            });
            entries.push(entry);
        }
        if !new_outputs.is_empty() {
            let sources = names.iter().zip(&entries).filter(|(_, entry)| !entry.is_output);
            let source_kinds: HashSet<_> =
                sources.filter_map(|(name, _)| FileKind::from_name(name)).collect();
            for at in new_outputs {
                entries[at].is_output = FileKind::from_name(&names[at])
                    .is_none_or(|kind| !source_kinds.contains(&kind));
            }
        }

        let mut reader = BoundedReader { bytes_left: READ_BYTES_MAX, block: vec![0; BLOCK_BYTES] };
        let mut text = String::new();
        for ((file, name), entry) in self.files.iter().zip(&names).zip(&mut entries) {
            self.refresh(entry, file, &mut reader);
            append_line(&mut text, name, entry);
        }
        if text != old_text {
            memo::write(&memo_name, &text.into());
        }
        entries
    }

    fn refresh(&self, entry: &mut IndexedFile, file: &ListedFile, reader: &mut BoundedReader) {
        let mut metadata = vec![u8::from(file.is_tracked)];
        append_stamp(&file.metadata, &mut metadata);
        let stamp = digest(metadata);
        if stamp == entry.stamp {
            return;
        }
        let content = reader.content(file).unwrap_or_else(|| stamp.clone());
        entry.stamp =
            if is_stamp_reliable(&file.metadata, self.listed_at) { stamp } else { String::new() };
        let was_added_to_git = file.is_tracked && (entry.is_output || entry.source.is_empty());
        if content == entry.content && !was_added_to_git {
            return;
        }
        entry.content = content;

        // A program may have read the file before the setup wrote it, so it must not have held anything of the user's.
        let is_scratch = self.outputs.written.contains(&file.path)
            && ["", EMPTY].contains(&entry.source.as_str());
        let is_of_setup =
            !file.is_tracked && (is_scratch || self.outputs.built.contains(&file.path));
        let is_of_run = self.runs.were_active_at(changed_at(&file.metadata));
        entry.is_output &= is_of_run && !file.is_tracked;
        if !entry.is_output && !is_of_setup {
            entry.source.clone_from(&entry.content);
            entry.source_without_tests = test_code::digest_without_tests(file).unwrap_or_default();
        }
    }

    /// The path below the root, as one line of text.
    fn name(&self, file: &ListedFile) -> String {
        let relative = &file.path.as_os_str().as_bytes()[self.root.as_os_str().len() + 1..];
        match std::str::from_utf8(relative) {
            Ok(name) if !name.contains('\n') => name.to_owned(),
            _ => relative.escape_ascii().to_string(),
        }
    }
}

/// What a build's wildcard might select files by.
#[derive(PartialEq, Eq, Hash)]
struct FileKind<'a> {
    top_directory: Option<&'a str>,
    extension: Option<&'a std::ffi::OsStr>,
}

impl<'a> FileKind<'a> {
    /// Without an extension, a file is of no kind if it is in the root, or capitalized like `Makefile`.
    fn from_name(name: &'a str) -> Option<Self> {
        let top_directory = name.split_once('/').map(|(top, _)| top);
        let extension = Path::new(name).extension();
        let is_capitalized = name.rsplit('/').next()?.starts_with(char::is_uppercase);
        (extension.is_some() || top_directory.is_some() && !is_capitalized)
            .then_some(Self { top_directory, extension })
    }
}

struct BoundedReader {
    bytes_left: u64,
    block: Vec<u8>,
}

impl BoundedReader {
    /// A digest of what git would store. The owner and the other mode bits differ between checkouts.
    fn content(&mut self, file: &ListedFile) -> Option<String> {
        if file.metadata.is_symlink() {
            return Some(digest(file.path.read_link().ok()?.as_os_str().as_bytes()));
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

/// The index is plain text, because a debug build takes seconds to parse that many JSON objects.
fn append_line(text: &mut String, name: &str, entry: &IndexedFile) {
    let IndexedFile { stamp, content, source, source_without_tests, is_output } = entry;
    _ = writeln!(text, "{stamp} {content} {source} {source_without_tests} {is_output} {name}");
}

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
