//! Owns using a release's command with the fake backend, and keeping what it printed and stored and what its holder answered.

use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::{Value, json};

use super::{files, lines, read, write};
use crate::failure::{Failure, Outcome};
use crate::process::{command, print_line, run};

/// Lines of shell. Those after the empty line only read what the others have stored.
pub(super) const SESSION: &str = include_str!("session.txt");
pub(super) const REMOVE_ALL: &str =
    "for name in web site wired stored tuned node copy; do fleetbox rm -f $name || true; done";

/// A shell that runs `line` in `dir`, with the release's command, the fake backend, and `dir/home` as the state directory.
pub(super) fn shell(fleetbox: &Path, dir: &Path, line: &str) -> std::process::Command {
    let mut shell = command("sh");
    shell.args(["-c", line]).current_dir(dir).env_clear();
    shell.env("PATH", format!("{}:/usr/bin:/bin", fleetbox.with_file_name("").display()));
    shell.env("FLEETBOX_HOME", dir.join("home"));
    shell.env("FLEETBOX_BACKEND", "fake").env("FLEETBOX_OFFLINE", "1");
    shell
}

/// Writes `session.jsonl`, `state/`, `holder.jsonl` and `holder-outage.json` into `out`.
pub(super) fn record(fleetbox: &Path, out: &Path) -> Outcome<()> {
    let work = tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
    let root = work.path().join("home");
    let shell = |line: &str| shell(fleetbox, work.path(), line);
    let portable = |text: &str| text.replace(&*work.path().to_string_lossy(), "@DIR@");
    let (mut steps, mut reads) = (Vec::new(), false);
    let recorded = SESSION.lines().try_for_each(|line| {
        if line.is_empty() {
            reads = true;
            return wait_for_holders(&root);
        }
        let ran = shell(line).output().map_err(Failure::context("cannot run sh"))?;
        let said = String::from_utf8_lossy(&ran.stderr);
        match ran.status.code() {
            Some(0) => {
                let printed: Value = serde_json::from_slice(&ran.stdout).unwrap_or_default();
                steps.push(portable(
                    &json!({ "line": line, "reads": reads, "json": printed }).to_string(),
                ));
                Ok(())
            }
            Some(2) => print_line(&format!(
                "left out, as the release refuses it: {line}\n  {}",
                said.lines().next().unwrap_or_default()
            )),
            _ => Err(Failure::new(format!("`{line}` failed: {said}"))),
        }
    });
    let recorded = recorded.and_then(|()| {
        write(&out.join("session.jsonl"), &lines(steps))?;
        for file in files(&root)?
            .iter()
            .filter(|file| file.extension().is_some_and(|it| it == "json" || it == "jsonl"))
        {
            write(&out.join("state").join(file), &portable(&read(&root.join(file))?))?;
        }
        let version: Value =
            serde_json::from_slice(&run(&mut shell("fleetbox version -o json"))?.stdout)
                .unwrap_or_default();
        run(&mut shell("fleetbox up node -n 2"))?;
        let socket = root.join("clusters/node/holder.sock");
        let status = status_during_outage(&socket, &version["protocol"])
            .map_err(Failure::io("ask the holder at", &socket))?;
        write(&out.join("holder-outage.json"), &status)?;
        write(
            &out.join("holder.jsonl"),
            &lines(record_holder_exchanges(&socket, &version["protocol"])?),
        )
    });
    run(&mut shell(REMOVE_ALL))?;
    recorded
}

/// Waits until no holder writes to its timeline any more.
fn wait_for_holders(root: &Path) -> Outcome<()> {
    for lock in
        files(root)?.iter().filter(|file| file.ends_with("holder.lock")).map(|file| root.join(file))
    {
        std::fs::File::open(&lock)
            .and_then(|file| file.lock())
            .map_err(Failure::io("lock", &lock))?;
    }
    Ok(())
}

/// Returns the holder's status while a member is off for a planned power cut. The member runs again afterwards.
fn status_during_outage(socket: &Path, protocol: &Value) -> std::io::Result<String> {
    let send = |mut request: Value| -> std::io::Result<BufReader<UnixStream>> {
        request["protocol"] = protocol.clone();
        request["version"] = "9.9.9".into();
        let mut stream = UnixStream::connect(socket)?;
        writeln!(stream, "{request}")?;
        Ok(BufReader::new(stream))
    };
    let await_done = |stream: &mut BufReader<UnixStream>| {
        let mut reply = String::new();
        stream.read_line(&mut reply)?;
        if reply.trim() == r#""done""# { Ok(()) } else { Err(std::io::Error::other(reply)) }
    };
    let mut outage = send(json!({ "op": "outage", "vm": "node-1", "outage": "off" }))?;
    await_done(&mut outage)?;
    let mut status = String::new();
    send(json!({ "op": "status" }))?.read_line(&mut status)?;
    // The outage lasts until the caller ends its side of the connection.
    outage.get_ref().shutdown(Shutdown::Write)?;
    await_done(&mut outage)?;
    Ok(status)
}

/// Asks the holder of two members as a newer caller does, and stops them in each form that it understands.
fn record_holder_exchanges(socket: &Path, protocol: &Value) -> Outcome<Vec<String>> {
    let stop = |vm, secs| json!({ "op": "act", "vm": vm, "action": { "stop": { "grace": { "secs": secs, "nanos": 0 } } } });
    let requests = [
        json!({ "op": "status", "protocol": 999 }),
        json!({ "op": "status" }),
        json!({ "op": "stop", "vm": "node-1", "grace_ms": 1000 }),
        stop("node-1", 1),
        stop("node-2", 0),
        json!({ "op": "kill", "vm": "node-2" }),
    ];
    let mut exchanges = Vec::new();
    for mut request in requests {
        if request["protocol"].is_null() {
            request["protocol"] = protocol.clone();
        }
        request["version"] = "9.9.9".into();
        // The holder ends with its last member.
        let Ok(mut stream) = UnixStream::connect(socket) else { break };
        let mut reply = String::new();
        let asked = writeln!(stream, "{request}")
            .and_then(|()| BufReader::new(stream).read_line(&mut reply));
        let Ok(reply) = asked.and_then(|_| Ok(serde_json::from_str::<Value>(&reply)?)) else {
            break;
        };
        exchanges.push(json!({ "request": request, "reply": reply }).to_string());
    }
    if exchanges.len() < 5 {
        return Err(Failure::new(format!(
            "the holder at {} answered only this: {exchanges:?}",
            socket.display()
        )));
    }
    Ok(exchanges)
}
