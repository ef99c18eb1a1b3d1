//! Owns what a warm start is compared with: bare QEMU that restores the same golden snapshot on a tap made with `ip`,
//! and OpenSSH that asks for its first output. The guest does not get a new identity.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use fleetbox::Vm;
use serde_json::{Value, json};

use super::super::context::BenchContext;
use super::super::plain_vmm::{PlainVm, VmmProcess};
use super::bridge::Bridge;
use crate::failure::{Failure, Outcome};

pub(super) struct PlainRestore {
    kept: PlainVm,
    device: PathBuf,
    bridge: Bridge,
}

impl PlainRestore {
    /// Takes arguments and files from a running machine that fleetbox restored from the golden one.
    pub(super) fn copy_from(stage: &BenchContext, vm: &Vm) -> Outcome<Self> {
        let bridge = Bridge::make()?;
        let log = vm.console_path().with_file_name("vmm.log");
        let text = std::fs::read_to_string(&log).map_err(Failure::io("read", &log))?;
        let memory = text
            .split_once("mem-path=")
            .and_then(|(_, rest)| rest.split(',').next())
            .map(PathBuf::from)
            .ok_or_else(|| Failure::new("the machine was not restored"))?;
        let golden = memory.parent().unwrap_or(Path::new("/")).to_owned();
        let member = log.parent().unwrap_or(Path::new("/")).display().to_string();
        let kept = PlainVm::copy_from(stage, vm, &bridge.tap)?.with_arguments(|argument| {
            Some(match argument {
                "-S" | "-incoming" | "defer" | "-sandbox" => return None,
                _ if argument.starts_with("on,obsolete=") => return None,
                // The VM's own links to the golden snapshot's files are deleted with the VM, so this uses the originals.
                _ if argument.contains("node-name=layer") => {
                    argument.replace(&member, &golden.display().to_string())
                }
                _ => argument.to_owned(),
            })
        });
        kept.expect_host_key(&host_key(&golden)?)?;
        Ok(Self { kept, device: golden.join("device"), bridge })
    }

    /// Restores the machine and waits for its first output.
    pub(super) fn start(&self, stage: &BenchContext, image: &Path) -> Outcome<Duration> {
        let mut qemu = self.kept.command(image)?;
        qemu.args(["-qmp", "stdio", "-incoming", "defer"]);
        qemu.stdin(Stdio::piped()).stdout(Stdio::piped());
        let began = Instant::now();
        let child = qemu.spawn().map_err(Failure::context("cannot run QEMU"))?;
        let mut vmm = VmmProcess(child);
        restore(stage, &mut vmm, &self.device)?;
        self.kept.wait(stage, &mut vmm)?;
        Ok(began.elapsed())
    }

    pub(super) fn close(self) -> Outcome<()> {
        self.bridge.close()
    }
}

/// The host key of the golden snapshot.
fn host_key(golden: &Path) -> Outcome<String> {
    let record = golden.with_file_name("snapshot.json");
    let text = std::fs::read_to_string(&record).map_err(Failure::io("read", &record))?;
    let record: Value = serde_json::from_str(&text)
        .map_err(Failure::context("cannot understand a snapshot's record"))?;
    let key = record["members"][0]["record"]["host_key"].as_str().unwrap_or_default();
    Ok(key.split(' ').take(2).collect::<Vec<_>>().join(" "))
}

/// Loads the saved state of the machine and lets it run, because it was saved while paused.
fn restore(stage: &BenchContext, vmm: &mut VmmProcess, device: &Path) -> Outcome<()> {
    let failed = || Failure::new("QEMU's monitor fell silent");
    let (Some(mut asks), Some(answers)) = (vmm.0.stdin.take(), vmm.0.stdout.take()) else {
        return Err(failed());
    };
    let mut lines = BufReader::new(answers).lines();
    let mut ask = |command: &str, arguments: Value| -> Outcome<Value> {
        let question = json!({ "execute": command, "arguments": arguments });
        writeln!(asks, "{question}").map_err(|_| failed())?;
        loop {
            let line = lines.next().ok_or_else(failed)?.map_err(|_| failed())?;
            let mut said: Value = serde_json::from_str(&line).map_err(|_| failed())?;
            if said.get("return").is_some() {
                return Ok(said["return"].take());
            }
        }
    };
    ask("qmp_capabilities", json!({}))?;
    let without_memory = json!({ "capability": "x-ignore-shared", "state": true });
    ask("migrate-set-capabilities", json!({ "capabilities": [without_memory] }))?;
    ask("migrate-incoming", json!({ "uri": format!("exec:cat {}", device.display()) }))?;
    while ask("query-status", json!({}))?["status"] == "inmigrate" {
        stage.pause(Duration::from_millis(1))?;
    }
    ask("cont", json!({}))?;
    // The pipe must stay open while QEMU runs.
    vmm.0.stdin = Some(asks);
    Ok(())
}
