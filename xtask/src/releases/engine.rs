//! Records the messages between a release's CLI and its remote engine, `fleetbox serve`.
//!
//! The CLI is given an `exec:` host whose command pipes both directions through `tee`. The captured bytes are then
//! decoded into JSON messages. The decoder is independent of the library, which has no public one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use serde_json::{Value, json};

use super::{fault_test, guests, session, shell, write_lines};
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// Causes two messages that the fake backend never does: the answer of `given_code`, and a start with
/// `Forking::RestoreInPast`.
const REAL_GUESTS_SCRIPT: &str = "
    export FLEETBOX_BACKEND=qemu FLEETBOX_EGRESS=deny
    sh kernel_files.sh && fleetbox test --lean --cpus 1 --modules dummy.ko -- fleetbox exec vm true &&
    sh store.sh correct --lean --cpus 1 --scenarios kill-leader --max-plans 0 >&2";

/// The size of the `SessionHello` that only the caller sends, between its greeting and its first record.
const HELLO_BYTES: usize = 24;
/// The size of HTTP/2's connection preface, which also only the caller sends.
const PREFACE_BYTES: usize = 24;

/// The outermost layer: the records that let a connection resume (the library's `engine/remote/resume.rs`).
const RECORDS: Framing = Framing { head_bytes: 12, length_field: 0..4 };
/// The records' data is a sequence of HTTP/2 frames.
const FRAMES: Framing = Framing { head_bytes: 9, length_field: 0..3 };
const FRAME_TYPE_OFFSET: usize = 3;
const FRAME_STREAM_ID_OFFSET: usize = 5;
const DATA_FRAME: u8 = 0;
/// The data of each HTTP/2 stream is a sequence of parts, whose first byte is their kind (the library's
/// `base/codec.rs`).
const PARTS: Framing = Framing { head_bytes: 5, length_field: 1..5 };

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Caller,
    Engine,
}

/// What one side has sent on one connection.
struct Transcript {
    greeting: String,
    /// The JSON parts of each HTTP/2 stream, by its ID.
    streams: BTreeMap<usize, Vec<Value>>,
}

/// Writes `engine.jsonl` into `out`: the greeting, and then a line for each distinct stream with both of its
/// directions.
pub(super) fn record(root: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work_dir = shell::work_dir()?;
    let work = work_dir.path();
    capture_connections(root, fleetbox, work)?;

    let mut greeting = String::new();
    let mut streams = BTreeSet::new();
    for file in fs::list_files(work)? {
        if !fs::has_extension(&file, "sent") {
            continue;
        }
        let capture = work.join(file);
        let sent = decode(&fs::read_bytes(&capture)?, Sender::Caller);
        let answered =
            decode(&fs::read_bytes(&capture.with_extension("answered"))?, Sender::Engine);
        for (id, parts) in sent.streams {
            let stream = json!({ "sent": parts, "answered": answered.streams.get(&id) });
            let line = shell::mask_dir(&stream.to_string(), work);
            streams.insert(shell::mask_dir(&line, root));
        }
        greeting = sent.greeting;
    }
    if streams.is_empty() {
        return Err(
            Failure::new("cannot decode the engine's wire").hint("has its framing changed?")
        );
    }

    let mut lines = vec![json!({ "greeting": greeting }).to_string()];
    lines.extend(streams);
    write_lines(&out.join("engine.jsonl"), lines)
}

/// Uses remote engines in many ways. Each connection leaves the files `PID.sent` and `PID.answered` in `work`.
fn capture_connections(root: &Path, fleetbox: &Path, work: &Path) -> Outcome<()> {
    let run_on = |hosts: &str, script: &str| -> Outcome<()> {
        process::run(shell::command(fleetbox, work, script).env("FLEETBOX_HOST", hosts))?;
        Ok(())
    };

    // The session's VMs are removed even if one of its commands has failed.
    let host = capturing_host(work, &work.join("far"));
    let session_outcome = session::SESSION.lines().try_for_each(|line| run_on(&host, line));
    run_on(&host, session::REMOVE_ALL)?;
    session_outcome?;

    // A start only contains a `claim` if the caller has chosen among several hosts.
    let second_host = capturing_host(work, &work.join("farther"));
    run_on(&format!("{host},{second_host}"), "fleetbox test -- true")?;

    // Real guests need the images in the tests' state directory.
    fs::write(&work.join("store.sh"), fault_test::COMMAND_STORE.script)?;
    fs::write(&work.join("kernel_files.sh"), guests::KERNEL_FILES_SCRIPT)?;
    run_on(&capturing_host(work, &root.join("target/state")), REAL_GUESTS_SCRIPT)
}

/// Returns a value for `FLEETBOX_HOST` that starts an engine on `state_dir`, and copies its traffic into `work`.
fn capturing_host(work: &Path, state_dir: &Path) -> String {
    let work = work.display();
    let state_dir = state_dir.display();
    format!(
        "exec:tee {work}/$$.sent | FLEETBOX_HOST= FLEETBOX_HOME={state_dir} fleetbox serve --stdio | tee {work}/$$.answered"
    )
}

/// Decodes one direction of a connection. After a greeting line, it has three layers: [`RECORDS`], [`FRAMES`] and
/// [`PARTS`].
fn decode(bytes: &[u8], sender: Sender) -> Transcript {
    let hello_bytes = if sender == Sender::Caller { HELLO_BYTES } else { 0 };
    let preface_bytes = if sender == Sender::Caller { PREFACE_BYTES } else { 0 };

    let greeting = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    let records = bytes.get(greeting.len() + hello_bytes..).unwrap_or_default();
    let mut http2 = Vec::new();
    for record in RECORDS.split(records) {
        http2.extend_from_slice(record.body);
    }

    // The frames of different streams are interleaved, and a part may span several frames. So each stream's data is
    // joined first.
    let frames = http2.get(preface_bytes..).unwrap_or_default();
    let mut data_by_stream = BTreeMap::<usize, Vec<u8>>::new();
    for frame in FRAMES.split(frames) {
        if frame.head[FRAME_TYPE_OFFSET] == DATA_FRAME {
            let id = from_big_endian(&frame.head[FRAME_STREAM_ID_OFFSET..]);
            data_by_stream.entry(id).or_default().extend(frame.body);
        }
    }

    Transcript {
        greeting: String::from_utf8_lossy(greeting).into_owned(),
        streams: data_by_stream.iter().map(|(id, data)| (*id, json_parts(data))).collect(),
    }
}

/// Returns the parts of a stream that contain JSON. The others carry raw data, and are left out.
fn json_parts(stream_data: &[u8]) -> Vec<Value> {
    let mut parts = Vec::new();
    for part in PARTS.split(stream_data) {
        if let Ok(content) = serde_json::from_slice::<Value>(part.body) {
            parts.push(json!({ "kind": char::from(part.head[0]), "json": content }));
        }
    }
    parts
}

/// A layer of the protocol, whose chunks each have a head of a fixed size and then a body.
struct Framing {
    head_bytes: usize,
    /// The bytes of the head that give the body's length, in big-endian order.
    length_field: Range<usize>,
}

struct Chunk<'a> {
    head: &'a [u8],
    body: &'a [u8],
}

impl Framing {
    /// Splits the bytes into chunks, up to the first incomplete one.
    fn split<'a>(&self, mut bytes: &'a [u8]) -> Vec<Chunk<'a>> {
        let mut chunks = Vec::new();
        while let Some(head) = bytes.split_off(..self.head_bytes) {
            let length = from_big_endian(&head[self.length_field.clone()]);
            let Some(body) = bytes.split_off(..length) else { break };
            chunks.push(Chunk { head, body });
        }
        chunks
    }
}

fn from_big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}
