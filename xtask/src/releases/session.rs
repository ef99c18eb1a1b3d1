//! Runs the commands in `session.txt` with a release's CLI on the fake backend. Records what they print and store, and
//! how the release's holder answers requests.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::{Value, json};

use super::{shell, write_lines};
use crate::failure::{Failure, Outcome};
use crate::fs;
use crate::process::{self, print_line};

/// One shell command on each line. The commands after the empty line only read what the earlier ones have stored, so
/// tests can repeat them with today's CLI on the recorded state directory.
pub(super) const SESSION: &str = include_str!("session.txt");
/// Removes every VM that the session creates.
pub(super) const REMOVE_ALL: &str =
    "for name in web site wired stored tuned node copy; do fleetbox rm -f $name || true; done";

const USAGE_ERROR_CODE: i32 = 2;
/// The requests to the holder claim to come from this version, which is newer than any release.
const CALLER_VERSION: &str = "9.9.9";
const UNKNOWN_PROTOCOL: u32 = 999;

/// Writes `session.jsonl`, `state/`, `holder.jsonl` and `holder-outage.json` into `out`.
pub(super) fn record(fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work_dir = shell::work_dir()?;
    let work = work_dir.path();

    // The VMs are removed even if the recording has failed.
    let recorded = record_commands(fleetbox, work, out)
        .and_then(|()| record_state(work, out))
        .and_then(|()| record_holder(fleetbox, work, out));
    shell::run(fleetbox, work, REMOVE_ALL)?;
    recorded
}

/// Runs the session, and writes each command with its JSON output to `session.jsonl`.
fn record_commands(fleetbox: &Path, work: &Path, out: &Path) -> Outcome<()> {
    let mut steps = Vec::new();
    let mut only_reads = false;
    for line in SESSION.lines() {
        if line.is_empty() {
            only_reads = true;
            wait_for_holders(&work.join("home"))?;
            continue;
        }

        let output = shell::command(fleetbox, work, line).output();
        let output = output.map_err(Failure::context("cannot run sh"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            Some(0) => {
                // A command that prints no JSON is recorded with `null`.
                let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                let step = json!({ "line": line, "reads": only_reads, "json": printed });
                steps.push(shell::mask_dir(&step.to_string(), work));
            }
            // The session may use commands and flags that are newer than the release.
            Some(USAGE_ERROR_CODE) => {
                let error = stderr.lines().next().unwrap_or_default();
                print_line(&format!("left out, as the release refuses it: {line}\n  {error}"))?;
            }
            _ => return Err(Failure::new(format!("`{line}` failed: {stderr}"))),
        }
    }
    write_lines(&out.join("session.jsonl"), steps)
}

/// Waits until all holders have exited, so that their timelines no longer change. A holder has its lock for as long as
/// it runs.
fn wait_for_holders(state_dir: &Path) -> Outcome<()> {
    for file in fs::list_files(state_dir)? {
        if file.ends_with("holder.lock") {
            let path = state_dir.join(file);
            File::open(&path).and_then(|lock| lock.lock()).map_err(Failure::io("lock", &path))?;
        }
    }
    Ok(())
}

/// Copies the JSON records of the state directory to `state/`.
fn record_state(work: &Path, out: &Path) -> Outcome<()> {
    let state_dir = work.join("home");
    for file in fs::list_files(&state_dir)? {
        if fs::has_extension(&file, "json") || fs::has_extension(&file, "jsonl") {
            let text = fs::read_text(&state_dir.join(&file))?;
            fs::write(&out.join("state").join(&file), shell::mask_dir(&text, work))?;
        }
    }
    Ok(())
}

/// Starts a cluster of two VMs, and records its holder's replies.
fn record_holder(fleetbox: &Path, work: &Path, out: &Path) -> Outcome<()> {
    let version = process::stdout(&mut shell::command(fleetbox, work, "fleetbox version -o json"))?;
    let version: Value = serde_json::from_str(&version).unwrap_or_default();
    shell::run(fleetbox, work, "fleetbox up node -n 2")?;
    let socket = work.join("home/clusters/node/holder.sock");
    let holder = HolderClient { socket: &socket, protocol: &version["protocol"] };

    let status =
        holder.status_during_outage().map_err(Failure::io("ask the holder at", &socket))?;
    fs::write(&out.join("holder-outage.json"), status)?;
    write_lines(&out.join("holder.jsonl"), holder.query_and_stop_members()?)
}

/// Talks to a release's holder as a newer fleetbox would. Each request is one line of JSON on a new connection.
struct HolderClient<'a> {
    socket: &'a Path,
    /// The number of the release's holder protocol.
    protocol: &'a Value,
}

impl HolderClient<'_> {
    /// Adds the fields that every request has. A protocol that is already set is kept.
    fn complete(&self, mut request: Value) -> Value {
        if request["protocol"].is_null() {
            request["protocol"] = self.protocol.clone();
        }
        request["version"] = CALLER_VERSION.into();
        request
    }

    /// Sends a request, and returns the connection for reading replies.
    fn send(&self, request: &Value) -> io::Result<BufReader<UnixStream>> {
        let mut stream = UnixStream::connect(self.socket)?;
        writeln!(stream, "{request}")?;
        Ok(BufReader::new(stream))
    }

    /// Sends a request, and returns its one reply.
    fn ask(&self, request: &Value) -> io::Result<String> {
        read_reply(&mut self.send(request)?)
    }

    /// Returns the holder's status while a member is off for a planned power cut. The member runs again afterwards.
    fn status_during_outage(&self) -> io::Result<String> {
        let request = self.complete(json!({ "op": "outage", "vm": "node-1", "outage": "off" }));
        let mut outage = self.send(&request)?;
        expect_done(&mut outage)?;

        let status = self.ask(&self.complete(json!({ "op": "status" })))?;

        // The outage lasts until the caller closes its side of the connection.
        outage.get_ref().shutdown(Shutdown::Write)?;
        expect_done(&mut outage)?;
        Ok(status)
    }

    /// Asks for the status, and then stops the members with every form of request that some release understands.
    /// Returns a line of JSON for each request and its reply.
    fn query_and_stop_members(&self) -> Outcome<Vec<String>> {
        let stop_action = |vm, secs| json!({ "op": "act", "vm": vm, "action": { "stop": { "grace": { "secs": secs, "nanos": 0 } } } });
        let requests = [
            json!({ "op": "status", "protocol": UNKNOWN_PROTOCOL }),
            json!({ "op": "status" }),
            json!({ "op": "stop", "vm": "node-1", "grace_ms": 1000 }),
            stop_action("node-1", 1),
            stop_action("node-2", 0),
            json!({ "op": "kill", "vm": "node-2" }),
        ];
        // A holder exits when its last member stops. If it understands the request before the last one, it is gone by
        // then.
        let replies_min = requests.len() - 1;

        let mut exchanges = Vec::new();
        for request in requests {
            let request = self.complete(request);
            let Ok(reply) = self.ask(&request) else { break };
            let Ok(reply) = serde_json::from_str::<Value>(&reply) else { break };
            exchanges.push(json!({ "request": request, "reply": reply }).to_string());
        }
        if exchanges.len() < replies_min {
            let socket = self.socket.display();
            return Err(Failure::new(format!(
                "the holder at {socket} answered only this: {exchanges:?}"
            )));
        }
        Ok(exchanges)
    }
}

fn read_reply(connection: &mut BufReader<UnixStream>) -> io::Result<String> {
    let mut reply = String::new();
    connection.read_line(&mut reply)?;
    Ok(reply)
}

fn expect_done(connection: &mut BufReader<UnixStream>) -> io::Result<()> {
    let reply = read_reply(connection)?;
    if reply.trim() == r#""done""# { Ok(()) } else { Err(io::Error::other(reply)) }
}
