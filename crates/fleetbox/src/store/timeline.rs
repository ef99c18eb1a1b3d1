//! Writes and reads a cluster's timeline, the log of everything that was done to its VMs, such as boots and faults. The
//! *holder*, the background process that runs those VMs, decides which events to record, and is the only writer.
//!
//! Each line is one [`TimelineEntry`] as a JSON object, with its own format number, because holders of different
//! releases append to the same file. A line that was cut short, or cannot be understood, does not affect the other
//! lines.
//!
//! When the file reaches [`BYTES_MAX`], it replaces the previous file and a new one begins. So at least that many bytes
//! of history are kept, and at most twice as many.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::format::{self, Format};
use super::paths::ClusterPaths;
use crate::base::absent::absent_is_none;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::spec::Name;
use crate::model::timeline::{TimelineEntry, TimelineEvent};
use crate::sys::nofollow;

/// The maximum size of one file, which is enough for about twenty thousand lines.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A line without a number counts as format 1, which two releases wrote: 0d87953, in the same form as format 2, and
/// 1d7dc80, whose lines [`upgrade`] converts.
const FORMAT: Format = Format { field: "format", newest: 2, kind: ErrorKind::StateRoot, upgrade };

#[derive(Serialize, Deserialize)]
struct TimelineLine {
    format: u32,
    #[serde(flatten)]
    entry: TimelineEntry,
}

/// Converts a line from release 1d7dc80, which wrote times as plain numbers and named two fields differently.
fn upgrade(format_number: u32, line: &mut Value) {
    let Some(line) = line.as_object_mut() else { return };
    let is_from_1d7dc80 = format_number == 1 && line.contains_key("at_us");
    if !is_from_1d7dc80 {
        return;
    }

    let wall_time: fn(u64) -> Value =
        |us| json!(SystemTime::UNIX_EPOCH + Duration::from_micros(us));
    let micros: fn(u64) -> Value = |us| json!(Duration::from_micros(us));
    let millis: fn(u64) -> Value = |ms| json!(Duration::from_millis(ms));
    let time_fields = [
        ("at_us", "at", wall_time),
        ("holder_us", "holder_started", wall_time),
        ("since_start_us", "since_start", micros),
        ("paused_us", "paused", micros),
        ("lasted_us", "lasted", micros),
        ("grace_ms", "grace", millis),
    ];
    for (old_name, new_name, convert) in time_fields {
        if let Some(count) = line.remove(old_name).and_then(|count| count.as_u64()) {
            line.insert(new_name.to_owned(), convert(count));
        }
    }

    // The order matters, because the second rename reuses the name that the first one frees.
    for (old_name, new_name) in [("what", "event"), ("fault", "what")] {
        if let Some(value) = line.remove(old_name) {
            line.insert(new_name.to_owned(), value);
        }
    }
}

/// Appends to a cluster's timeline.
pub(crate) struct Appender {
    paths: ClusterPaths,
    file: File,
    /// The current size of the file.
    bytes: u64,
    /// The holder's start on the monotonic clock, from which each entry's `since_start` is measured.
    start: Instant,
    /// The holder's start on the wall clock, which tells the entries of different holders apart.
    holder_started: SystemTime,
    /// Whether the file may end with an incomplete line.
    torn: bool,
    bytes_max: u64,
}

impl Appender {
    /// Opens the timeline, keeping the entries of earlier holders, and records that this holder has started.
    pub(crate) fn open(paths: &ClusterPaths) -> Result<Self> {
        Self::open_with_limit(paths, BYTES_MAX)
    }

    fn open_with_limit(paths: &ClusterPaths, bytes_max: u64) -> Result<Self> {
        let path = paths.timeline();
        let file = open_to_append(&path).map_err(|e| Error::io("open", &path, e))?;
        let bytes = file.metadata().map_err(|e| Error::io("open", &path, e))?.len();
        let mut appender = Self {
            paths: paths.clone(),
            file,
            bytes,
            start: Instant::now(),
            holder_started: SystemTime::now(),
            // The previous holder may have been killed in the middle of a line.
            torn: bytes > 0,
            bytes_max,
        };

        let version = env!("CARGO_PKG_VERSION").to_owned();
        appender
            .append(None, TimelineEvent::HolderStarted { version })
            .map_err(|e| Error::io("write", &path, e))?;
        Ok(appender)
    }

    /// Appends an event, stamped with the current time.
    pub(crate) fn append(&mut self, vm: Option<&Name>, event: TimelineEvent) -> io::Result<()> {
        let entry = TimelineEntry {
            at: SystemTime::now(),
            since_start: self.start.elapsed(),
            holder_started: self.holder_started,
            vm: vm.map(Name::to_string),
            event,
        };
        let mut line = serde_json::to_vec(&TimelineLine { format: FORMAT.newest, entry })?;
        line.push(b'\n');

        // A full disk or a killed holder may have left an incomplete line, which would corrupt this one too. A newline
        // separates the two. If it was not needed, it creates an empty line, which readers skip.
        if self.torn {
            line.insert(0, b'\n');
        }

        let line_bytes = line.len() as u64;
        // An empty file takes even an oversized line. Rotating it would replace the previous file with nothing.
        if self.bytes > 0 && self.bytes + line_bytes > self.bytes_max {
            self.rotate()?;
        }

        let result = self.file.write_all(&line);
        self.torn = result.is_err();
        self.bytes += line_bytes;
        result
    }

    /// Replaces the previous file with the current one, and starts an empty file.
    fn rotate(&mut self) -> io::Result<()> {
        nofollow::rename(&self.paths.timeline(), &self.paths.old_timeline())?;
        self.file = open_to_append(&self.paths.timeline())?;
        self.bytes = 0;
        Ok(())
    }
}

fn open_to_append(path: &Path) -> io::Result<File> {
    nofollow::open_file(path, OFlags::RDWR | OFlags::APPEND | OFlags::CREATE)
}

/// Reads all entries, oldest first. This takes no lock, so the holder may be appending at the same time.
pub(crate) fn read(paths: &ClusterPaths) -> Result<Vec<TimelineEntry>> {
    // The holder may rotate the files between the two opens. If the older file were opened first, the rotated file
    // would be missed. In this order, it is opened twice instead, which can be detected.
    let newer = open_to_read(&paths.timeline())?;
    let mut older = open_to_read(&paths.old_timeline())?;
    if older.as_ref().and_then(file_id) == newer.as_ref().and_then(file_id) {
        older = None;
    }

    let mut entries = Vec::new();
    if let Some(file) = older {
        read_entries(file, &paths.old_timeline(), &mut entries)?;
    }
    if let Some(file) = newer {
        read_entries(file, &paths.timeline(), &mut entries)?;
    }
    Ok(entries)
}

/// Appends the entries of one file to `entries`.
fn read_entries(file: File, path: &Path, entries: &mut Vec<TimelineEntry>) -> Result<()> {
    let mut bytes = Vec::new();
    // The limit only guards against a damaged file. It leaves a margin, because one long line can exceed `BYTES_MAX`.
    file.take(2 * BYTES_MAX).read_to_end(&mut bytes).map_err(|e| Error::io("read", path, e))?;

    for line in bytes.split(|byte| *byte == b'\n') {
        // Skip a line that is empty, or that a killed holder or a full disk cut short.
        let Ok(mut value) = serde_json::from_slice(line) else { continue };
        format::fill(&mut value, &json!({ FORMAT.field: 1 }));
        // The empty argument is the command for the error's hint, which `unreadable_entry` does not show.
        let entry = match FORMAT.parse_value(value, path, "") {
            Ok(TimelineLine { entry, .. }) => entry,
            Err(error) => unreadable_entry(&error, entries.last()),
        };
        entries.push(entry);
    }
    Ok(())
}

/// A placeholder for a complete line that cannot be understood, such as one from a newer release. Its times are
/// unknown, so it copies them from the previous entry.
fn unreadable_entry(error: &Error, previous: Option<&TimelineEntry>) -> TimelineEntry {
    TimelineEntry {
        at: previous.map_or(SystemTime::UNIX_EPOCH, |entry| entry.at),
        since_start: previous.map_or(Duration::ZERO, |entry| entry.since_start),
        holder_started: previous.map_or(SystemTime::UNIX_EPOCH, |entry| entry.holder_started),
        vm: None,
        event: TimelineEvent::Unreadable { why: error.line() },
    }
}

fn open_to_read(path: &Path) -> Result<Option<File>> {
    absent_is_none(nofollow::open_file(path, OFlags::RDONLY))
        .map_err(|e| Error::io("read", path, e))
}

/// The device and inode number, which identify a file under any name.
fn file_id(file: &File) -> Option<(u64, u64)> {
    file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn place() -> (tempfile::TempDir, ClusterPaths) {
        let dir = tempfile::tempdir().unwrap();
        let paths = ClusterPaths::at(dir.path().to_owned());
        (dir, paths)
    }

    fn kinds(paths: &ClusterPaths) -> Vec<TimelineEvent> {
        read(paths).unwrap().into_iter().map(|line| line.event).collect()
    }

    fn started() -> TimelineEvent {
        TimelineEvent::HolderStarted { version: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// Each kind of event, as it is written.
    #[test]
    fn each_line_is_written_as_its_sample_is() {
        let at = |field| format!(r#""{field}":{{"secs_since_epoch":1,"nanos_since_epoch":2}}"#);
        let since = r#""since_start":{"secs":3,"nanos":4}"#;
        let stamp = [&at("at"), since, &at("holder_started")].join(",");
        for event in [
            r#""event":"holder_started","version":"0.1.0""#,
            r#""event":"holder_ended""#,
            r#""vm":"a","event":"boot""#,
            r#""vm":"a","event":"end","why":"it was cut off""#,
            r#""vm":"a","event":"let_go""#,
            r#""vm":"a","event":"stop_asked","grace":{"secs":60,"nanos":0}"#,
            r#""vm":"a","event":"power_cut""#,
            r#""vm":"a","event":"reset""#,
            r#""vm":"a","event":"pause""#,
            r#""vm":"a","event":"resume""#,
            r#""vm":"a","event":"balloon","mib":64"#,
            r#""vm":"a","event":"clock_jump","by_ms":-1"#,
            r#""event":"fault","id":1,"what":"cut a b""#,
            r#""event":"heal","id":1,"what":"cut a b","lasted":{"secs":0,"nanos":5000}"#,
        ] {
            let text = format!("{{\"format\":{},{stamp},{event}}}", FORMAT.newest);
            let line: TimelineLine = serde_json::from_str(&text).unwrap();
            assert_eq!(serde_json::to_string(&line).unwrap(), text);
        }
    }

    #[test]
    fn it_is_private_and_a_torn_line_costs_no_other() {
        let (_dir, paths) = place();
        let mut first = Appender::open(&paths).unwrap();
        let vm = Name::new("a").unwrap();
        first.append(Some(&vm), TimelineEvent::Boot).unwrap();
        first.file.write_all(br#"{"at":{"secs"#).unwrap();
        assert_eq!(kinds(&paths), [started(), TimelineEvent::Boot]);
        let mut next = Appender::open(&paths).unwrap();
        next.append(Some(&vm), TimelineEvent::Reset).unwrap();
        assert_eq!(
            kinds(&paths),
            [started(), TimelineEvent::Boot, started(), TimelineEvent::Reset]
        );
        let lines = read(&paths).unwrap();
        assert_ne!(lines[0].holder_started, lines[2].holder_started);
        assert!(lines[1].since_start >= lines[0].since_start);
        let mode = paths.timeline().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn it_is_bounded_and_keeps_the_newest() {
        let (_dir, paths) = place();
        let mut appender = Appender::open_with_limit(&paths, 2000).unwrap();
        for mib in 0..1000 {
            appender.append(None, TimelineEvent::Balloon { mib }).unwrap();
        }
        let sizes = [paths.timeline(), paths.old_timeline()].map(|p| p.metadata().unwrap().len());
        assert!(sizes.iter().all(|size| *size <= 2000), "{sizes:?}");
        assert!(sizes.iter().sum::<u64>() > 2000, "{sizes:?}");
        let kept = kinds(&paths);
        let first = 1000 - u32::try_from(kept.len()).unwrap();
        let expected: Vec<TimelineEvent> =
            (first..1000).map(|mib| TimelineEvent::Balloon { mib }).collect();
        assert_eq!(kept, expected);
    }

    #[test]
    fn where_nothing_was_done_nothing_is_read() {
        let (_dir, paths) = place();
        assert!(read(&paths).unwrap().is_empty());
    }

    #[test]
    fn a_line_of_a_newer_format_is_named_and_costs_no_other() {
        let (_dir, paths) = place();
        let mut appender = Appender::open(&paths).unwrap();
        appender.file.write_all(b"{\"format\":3,\"when\":1}\n").unwrap();
        appender.append(None, TimelineEvent::Boot).unwrap();
        let [_, TimelineEvent::Unreadable { why }, TimelineEvent::Boot] = &kinds(&paths)[..] else {
            panic!("{:?}", kinds(&paths));
        };
        assert!(why.contains("timeline.jsonl was written by a newer release"), "{why}");
    }
}
