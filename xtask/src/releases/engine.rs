//! Owns recording what a release's command and its remote engine say to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};

use super::{fault_test, files, guests, lines, session, write};
use crate::failure::{Failure, Outcome};
use crate::process::run;

/// The size of what a caller sends after its greeting, and of the HTTP/2 connection preface.
const HELLO_BYTES: usize = 24;
const PREFACE_BYTES: usize = 24;
const RECORD_HEAD_BYTES: usize = 12;
const FRAME_HEAD_BYTES: usize = 9;
const PART_HEAD_BYTES: usize = 5;
const DATA_FRAME: u8 = 0;

/// These record two messages that the fake backend never causes: the answer of `given_code`, and a start with
/// `Forking::RestoreInPast`.
const REAL_GUESTS: &str = "
    export FLEETBOX_BACKEND=qemu FLEETBOX_EGRESS=deny
    sh kernel_files.sh && fleetbox test --lean --cpus 1 --modules dummy.ko -- fleetbox exec vm true &&
    sh store.sh correct --lean --cpus 1 --scenarios kill-leader --max-plans 0 >&2";

/// One direction of a connection.
struct Transcript {
    greeting: String,
    /// The JSON parts of each HTTP/2 stream.
    streams: BTreeMap<usize, Vec<Value>>,
}

/// Runs the session and some real guests through `fleetbox serve`, and writes `engine.jsonl` into `out`: the greeting, then a
/// line for each distinct stream.
pub(super) fn record(root: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work = tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
    let dir = work.path().to_string_lossy();
    let recorded_host = |state: &Path| {
        let state = state.display();
        format!(
            "exec:tee {dir}/$$.sent | FLEETBOX_HOST= FLEETBOX_HOME={state} fleetbox serve --stdio | tee {dir}/$$.answered"
        )
    };
    let run_on = |hosts: &str, line: &str| {
        run(session::shell(fleetbox, work.path(), line).env("FLEETBOX_HOST", hosts)).map(drop)
    };
    let host = recorded_host(&work.path().join("far"));
    let ran = session::SESSION.lines().try_for_each(|line| run_on(&host, line));
    run_on(&host, session::REMOVE_ALL)?;
    ran?;

    // This records a start with a `claim`, which a caller only sends after choosing among several hosts.
    let other_host = recorded_host(&work.path().join("farther"));
    run_on(&format!("{host},{other_host}"), "fleetbox test -- true")?;
    write(&work.path().join("store.sh"), fault_test::COMMAND_STORE.script)?;
    write(&work.path().join("kernel_files.sh"), guests::KERNEL_FILES)?;
    run_on(&recorded_host(&root.join("target/state")), REAL_GUESTS)?;

    let mut greeting = String::new();
    let mut streams = BTreeSet::new();
    for file in files(work.path())? {
        if file.extension().is_none_or(|extension| extension != "sent") {
            continue;
        }
        let path = work.path().join(file);
        let sent = decode(&path, HELLO_BYTES, PREFACE_BYTES)?;
        let answered = decode(&path.with_extension("answered"), 0, 0)?;
        for (id, parts) in sent.streams {
            let stream = json!({ "sent": parts, "answered": answered.streams.get(&id) });
            let text = stream.to_string();
            streams.insert(text.replace(&*dir, "@DIR@").replace(&*root.to_string_lossy(), "@DIR@"));
        }
        greeting = sent.greeting;
    }
    if streams.is_empty() {
        return Err(
            Failure::new("cannot decode the engine's wire").hint("has its framing changed?")
        );
    }
    let greeting = json!({ "greeting": greeting }).to_string();
    write(&out.join("engine.jsonl"), &lines(std::iter::once(greeting).chain(streams)))
}

/// Unwraps the three layers of the wire: resumable records, HTTP/2 frames, and the parts of a stream.
fn decode(path: &Path, hello_bytes: usize, preface_bytes: usize) -> Outcome<Transcript> {
    let bytes = std::fs::read(path).map_err(Failure::io("read", path))?;
    let greeting = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    let records = bytes.get(greeting.len() + hello_bytes..).unwrap_or_default();
    let http2: Vec<u8> =
        split(records, RECORD_HEAD_BYTES, 0..4).flat_map(|record| record.body).copied().collect();

    let mut bodies = BTreeMap::<usize, Vec<u8>>::new();
    for frame in split(http2.get(preface_bytes..).unwrap_or_default(), FRAME_HEAD_BYTES, 0..3) {
        if frame.head[3] == DATA_FRAME {
            bodies.entry(number(&frame.head[5..])).or_default().extend(frame.body);
        }
    }
    let json_parts = |body: &[u8]| {
        let as_json = |part: Chunk<'_>| {
            let content: Value = serde_json::from_slice(part.body).ok()?;
            Some(json!({ "kind": char::from(part.head[0]), "json": content }))
        };
        split(body, PART_HEAD_BYTES, 1..5).filter_map(as_json).collect()
    };
    Ok(Transcript {
        greeting: String::from_utf8_lossy(greeting).into_owned(),
        streams: bodies.iter().map(|(id, body)| (*id, json_parts(body))).collect(),
    })
}

struct Chunk<'a> {
    head: &'a [u8],
    body: &'a [u8],
}

/// Splits a sequence of chunks. The bytes `length` of each head give the size of its body.
fn split(
    mut bytes: &[u8],
    head_bytes: usize,
    length: std::ops::Range<usize>,
) -> impl Iterator<Item = Chunk<'_>> {
    std::iter::from_fn(move || {
        let head = bytes.split_off(..head_bytes)?;
        let body = bytes.split_off(..number(&head[length.clone()]))?;
        Some(Chunk { head, body })
    })
}

fn number(big_endian: &[u8]) -> usize {
    big_endian.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}
