//! `fleetbox crash` tests whether a program's data survives a power cut.
//!
//! `crash test` runs the library's [`CrashTest`] in a temporary VM, with three shell commands: a setup, a workload
//! whose disk writes are recorded, and a check that runs on each *crash state*, which is a disk content that a power
//! cut could leave. A failure is saved as a *finding*, which `crash replay` checks again and `crash shell` opens.

use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

use fleetbox::testing::{
    CrashFinding, CrashOutcome, CrashReplay, CrashReport, CrashTest, CrashWarning, DifferingFile,
    FaultCoverage, LostBlock, ModelCoverage, RecoveryCoverage, UnrepeatedFailure,
};
use serde_json::{Value, json};

use super::run::{destroy_temporary_vm, parse_program, start_temporary_vm, unique_name};
use super::{finish_output, ssh};
use crate::args::crash::{CrashArgs, CrashCommand};
use crate::args::process::Process;
use crate::args::{Format, Output};
use crate::{Outcome, exit_code, render, report};

const DEFAULT_MEMORY_MIB: u32 = 1024;

pub(super) async fn run(command: CrashCommand) -> Outcome {
    match command {
        CrashCommand::Test(args) => test(*args).await,
        CrashCommand::Replay { name, check, output } => {
            let replay = CrashReplay::find(&name).await?;
            let report = replay.run_shell(check.as_deref()).await?;
            Ok(print_report(&report, &output))
        }
        CrashCommand::Shell { name, command } => shell(&name, &command).await,
    }
}

/// Runs a command or a shell in a new VM that has the finding's crash state mounted.
async fn shell(finding: &str, command: &[OsString]) -> Outcome {
    let replay = CrashReplay::find(finding).await?;
    let (vm, mounted) = replay.open().await?;

    // `mounted` is the result of mounting the crash state. One that cannot be mounted is still worth a look.
    if let Err(e) = mounted {
        report::warning(&e.report());
    }

    // The mount point may be a service's private directory, which the login user cannot enter.
    let can_enter = vm.command("test").args(["-x", replay.mount_point()]).status().await?.success();
    let workdir = if can_enter { replay.mount_point() } else { "/" };
    let process = Process { workdir: Some(workdir.to_owned()), ..Process::default() };
    let outcome = ssh::run_in_vm(&vm, &process, &parse_program(command)).await;
    destroy_temporary_vm(&vm).await;
    outcome
}

async fn test(mut args: CrashArgs) -> Outcome {
    let test = build_test(&args);
    // Reject invalid options before spending time on a VM.
    test.validate()?;

    // A crash test has its own default for the memory. `--mem` is another spelling of `--memory`, so it still wins.
    let vm_options = &mut args.machine;
    if vm_options.memory.is_none() {
        vm_options.memory = Some(vm_options.mem.unwrap_or(DEFAULT_MEMORY_MIB));
    }

    // The test hot-plugs the disk that it records.
    vm_options.additions.disk_slots.get_or_insert(1);
    // `false` is `cold`: the VM may be restored from a cached snapshot of its first boot, instead of booting.
    let started = start_temporary_vm(&unique_name("run"), &args.machine, false, args.quiet).await?;
    let Some(vm) = started else { return Ok(exit_code::INTERRUPTED) };

    // The block keeps an error from skipping the removal of the VM.
    let testing = async {
        if let Some(line) = &args.prepare {
            vm.command("sh").args(["-ec", line]).timeout(args.workload_timeout).run().await?;
        }
        test.run_shell(&vm, &args.setup.unwrap_or_default(), &args.workload, &args.check).await
    };
    let report = testing.await;
    destroy_temporary_vm(&vm).await;
    Ok(print_report(&report?, &args.output))
}

fn build_test(args: &CrashArgs) -> CrashTest {
    let is_quiet = args.quiet;
    let mut test = CrashTest::new()
        .file_system(args.fs)
        .mount_options(&args.mount_options)
        .portable(args.portable)
        .strict(args.strict)
        .size(&args.size)
        .limit_mib(args.limit)
        .subsets(args.subsets)
        .seed(args.seed)
        .by_sector(args.by_sector)
        .max_states(args.max_states.unwrap_or(usize::MAX))
        .max_time(args.max_time.unwrap_or(Duration::MAX))
        .fresh_forks(args.fresh_forks)
        .real_boots(args.real_boots)
        .io_errors(args.io_errors.clone().unwrap_or_default())
        .max_faults(args.max_faults)
        .recovery(args.recovery)
        .max_recoveries(args.max_recoveries)
        .all_findings(args.all_findings)
        .workload_timeout(args.workload_timeout)
        .check_timeout(args.check_timeout)
        .on_progress(move |line| {
            if !is_quiet {
                drop(writeln!(std::io::stderr(), "crash: {line}"));
            }
        });

    if let Some(delay) = args.flush_delay {
        test = test.flush_delay(delay);
    }
    if let Some(forks) = args.forks {
        test = test.forks(forks);
    }
    for pattern in &args.allow_health {
        test = test.allow_health(pattern);
    }
    for path in &args.allow_outside {
        test = test.allow_outside(path);
    }
    if let Some(path) = &args.mount_point {
        test = test.mount_point(path);
    }
    if let Some(models) = &args.models {
        test = test.models(models.clone());
    }
    if args.machine.container.container.is_some() {
        test = test.container();
    }
    test
}

/// Prints the report as text or JSON, and returns the exit code.
fn print_report(report: &CrashReport, output: &Output) -> u8 {
    let written = match output.output {
        Format::Text => writeln!(std::io::stdout(), "{report}"),
        Format::Json => render::json(&json!({
            "outcome": report.outcome().as_str(),
            "strict": report.is_strict,
            "exhaustive": report.is_exhaustive(),
            "detects_loss": report.detects_loss,
            "models": report.models.iter().map(model_json).collect::<Value>(),
            "warnings": report.warnings.iter().map(warning_json).collect::<Value>(),
            "limits": report.limits,
            "blind_spots": report.blind_spots,
            "inconclusive": report.inconclusive.iter().map(unrepeated_json).collect::<Value>(),
            "writes": report.writes,
            "flushes": report.flushes,
            "marks": report.marks,
            "points": report.points,
            "states": report.states,
            "checked": report.checked,
            "unconfirmed": report.unconfirmed,
            "checking_ms": report.checking.as_millis(),
            "finding": report.finding.as_ref().map(finding_json),
            "findings": report.findings.iter().map(finding_json).collect::<Value>(),
            "faults": report.faults.iter().map(faults_json).collect::<Value>(),
            "recovery": report.recovery.as_ref().map(recovery_json),
            "page": report.page.as_ref().map(|page| page.to_string_lossy()),
        })),
    };
    let code = match report.outcome() {
        CrashOutcome::Passed => 0,
        CrashOutcome::Failed => exit_code::FAILED,
        _ => exit_code::INCONCLUSIVE,
    };
    // `finish_output` returns 1 if the report could not be written, so that a pass without a report does not exit with
    // 0.
    finish_output(written).max(code)
}

fn model_json(coverage: &ModelCoverage) -> Value {
    json!({
        "model": coverage.model.as_str(),
        "states": coverage.states,
        "checked": coverage.checked,
        "all_subsets": coverage.has_all_subsets,
    })
}

fn faults_json(coverage: &FaultCoverage) -> Value {
    json!({
        "kind": coverage.kind.as_str(),
        "points": coverage.points,
        "tried": coverage.tried,
        "checked": coverage.checked,
        "unreached": coverage.unreached,
        "hung": coverage.hung,
        "read_only": coverage.read_only,
    })
}

fn recovery_json(coverage: &RecoveryCoverage) -> Value {
    json!({
        "recorded": coverage.recorded,
        "without_writes": coverage.without_writes,
        "untried": coverage.untried,
        "states": coverage.states,
        "checked": coverage.checked,
    })
}

fn warning_json(warning: &CrashWarning) -> Value {
    json!({ "kind": warning.kind.as_str(), "message": warning.message, "hint": warning.hint })
}

/// A failure that happened once, but could not be repeated.
fn unrepeated_json(unrepeated: &UnrepeatedFailure) -> Value {
    json!({
        "when": unrepeated.when,
        "failure": unrepeated.failure.as_str(),
        "message": unrepeated.message,
    })
}

fn file_json(file: &DifferingFile) -> Value {
    json!({
        "path": file.path,
        "difference": file.difference.as_str(),
        "bytes": file.bytes,
        "uncrashed_bytes": file.uncrashed_bytes,
    })
}

fn block_json(block: &LostBlock) -> Value {
    json!({ "offset": block.offset, "bytes": block.bytes, "file": block.file })
}

fn finding_json(finding: &CrashFinding) -> Value {
    json!({
        "name": finding.name,
        "when": finding.when,
        "failure": finding.failure.as_str(),
        "message": finding.message,
        "marks": finding.marks,
        "next_mark": finding.next_mark,
        "model": finding.model.as_str(),
        "causes": finding.causes,
        "files": finding.files.iter().map(file_json).collect::<Value>(),
        "files_note": finding.files_note,
        "lost_marks": finding.lost_marks,
        "lost_blocks": finding.lost_blocks.iter().map(block_json).collect::<Value>(),
        "shrunk": finding.is_shrunk,
        "fault": finding.fault,
        "during_recovery": finding.is_during_recovery,
        "alike": finding.alike,
        "replay": finding.replay,
        "shell": finding.shell,
    })
}
