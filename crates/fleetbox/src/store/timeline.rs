//! Owns the file of a cluster's timeline: the format of its lines, its maximum size, appending and reading. It must not
//! decide which events are recorded.
//!
//! A line is one [`TimelineEntry`] as a JSON object, with the number of its format.
//! When the file has reached [`BYTES_MAX`], it replaces the older file, and a new one
//! begins. So at least the last [`BYTES_MAX`] of lines are kept, and at most twice that.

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

/// The maximum size of one file, in bytes: some twenty thousand lines.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Lines without a number count as format 1, in the form of either release. That of 0d87953 is the same as format 2.
const FORMAT: Format = Format { field: "format", newest: 2, kind: ErrorKind::StateRoot, upgrade };

#[derive(Serialize, Deserialize)]
struct TimelineLine {
    format: u32,
    #[serde(flatten)]
    entry: TimelineEntry,
}

/// Release 1d7dc80 wrote times as numbers, and had other names for two fields.
fn upgrade(number: u32, line: &mut Value) {
    let Some(line) = line.as_object_mut().filter(|line| number == 1 && line.contains_key("at_us"))
    else {
        return;
    };
    let wall: fn(u64) -> Value = |us| json!(SystemTime::UNIX_EPOCH + Duration::from_micros(us));
    let micros: fn(u64) -> Value = |us| json!(Duration::from_micros(us));
    let millis: fn(u64) -> Value = |ms| json!(Duration::from_millis(ms));
    let times = [
        ("at_us", "at", wall),
        ("holder_us", "holder_started", wall),
        ("since_start_us", "since_start", micros),
        ("paused_us", "paused", micros),
        ("lasted_us", "lasted", micros),
        ("grace_ms", "grace", millis),
    ];
    for (old, new, time) in times {
        if let Some(count) = line.remove(old).and_then(|count| count.as_u64()) {
            line.insert(new.to_owned(), time(count));
        }
    }
    for (old, new) in [("what", "event"), ("fault", "what")] {
        if let Some(value) = line.remove(old) {
            line.insert(new.to_owned(), value);
        }
    }
}

/// Appends to a cluster's timeline.
pub(crate) struct Appender {
    paths: ClusterPaths,
    file: File,
    bytes: u64,
    start: Instant,
    holder_started: SystemTime,
    /// Whether the file may end with an incomplete line.
    torn: bool,
    bytes_max: u64,
}

impl Appender {
    /// Continues the file of former holders, and records the start of this one.
    pub(crate) fn open(paths: &ClusterPaths) -> Result<Self> {
        Self::open_with_limit(paths, BYTES_MAX)
    }

    fn open_with_limit(paths: &ClusterPaths, bytes_max: u64) -> Result<Self> {
        let path = paths.timeline();
        let opened = open_to_append(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(|e| Error::io("open", &path, e))?;
        let (paths, start, holder_started) = (paths.clone(), Instant::now(), SystemTime::now());
        let mut appender =
            Self { paths, file, bytes, start, holder_started, torn: bytes > 0, bytes_max };
        let version = env!("CARGO_PKG_VERSION").to_owned();
        appender
            .append(None, TimelineEvent::HolderStarted { version })
            .map_err(|e| Error::io("write", &path, e))?;
        Ok(appender)
    }

    /// Appends a line with the current time.
    pub(crate) fn append(&mut self, vm: Option<&Name>, event: TimelineEvent) -> io::Result<()> {
        let entry = TimelineEntry {
            at: SystemTime::now(),
            since_start: self.start.elapsed(),
            holder_started: self.holder_started,
            vm: vm.map(Name::to_string),
            event,
        };
        let mut bytes = serde_json::to_vec(&TimelineLine { format: FORMAT.newest, entry })?;
        bytes.push(b'\n');
        if self.torn {
            // A full disk or a killed holder may leave an incomplete line. A newline separates it from this one; readers
            // skip an empty line.
            bytes.insert(0, b'\n');
        }
        if self.bytes > 0 && self.bytes + bytes.len() as u64 > self.bytes_max {
            nofollow::rename(&self.paths.timeline(), &self.paths.old_timeline())?;
            self.file = open_to_append(&self.paths.timeline())?;
            self.bytes = 0;
        }
        let written = self.file.write_all(&bytes);
        self.torn = written.is_err();
        self.bytes += bytes.len() as u64;
        written
    }
}

fn open_to_append(path: &Path) -> io::Result<File> {
    nofollow::open_file(path, OFlags::RDWR | OFlags::APPEND | OFlags::CREATE)
}

/// All lines, the oldest first. A line that a killed holder or a full disk cut short is skipped.
pub(crate) fn read(paths: &ClusterPaths) -> Result<Vec<TimelineEntry>> {
    // The newer file is opened first. If a holder renames it meanwhile, both descriptors are of that file.
    let newer = open_to_read(&paths.timeline())?;
    let older = open_to_read(&paths.old_timeline())?;
    let older = older.filter(|older| newer.as_ref().and_then(file_id) != file_id(older));
    let mut lines = Vec::new();
    for (file, path) in [(older, paths.old_timeline()), (newer, paths.timeline())] {
        let Some(file) = file else { continue };
        let mut bytes = Vec::new();
        file.take(2 * BYTES_MAX)
            .read_to_end(&mut bytes)
            .map_err(|e| Error::io("read", &path, e))?;
        for line in bytes.split(|byte| *byte == b'\n') {
            let Ok(mut line) = serde_json::from_slice(line) else { continue };
            format::fill(&mut line, &json!({ FORMAT.field: 1 }));
            lines.push(match FORMAT.parse_value(line, &path, "") {
                Ok(TimelineLine { entry, .. }) => entry,
                Err(error) => unreadable_entry(&error, lines.last()),
            });
        }
    }
    Ok(lines)
}

fn unreadable_entry(error: &Error, before: Option<&TimelineEntry>) -> TimelineEntry {
    let unknown = (SystemTime::UNIX_EPOCH, Duration::ZERO, SystemTime::UNIX_EPOCH);
    let (at, since_start, holder_started) =
        before.map_or(unknown, |entry| (entry.at, entry.since_start, entry.holder_started));
    let event = TimelineEvent::Unreadable { why: error.line() };
    TimelineEntry { at, since_start, holder_started, vm: None, event }
}

fn open_to_read(path: &Path) -> Result<Option<File>> {
    absent_is_none(nofollow::open_file(path, OFlags::RDONLY))
        .map_err(|e| Error::io("read", path, e))
}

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
