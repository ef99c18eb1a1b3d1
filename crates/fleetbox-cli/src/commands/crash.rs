//! Owns `crash`: a crash test of three shell commands, and the ways back to its finding.

use std::io::Write;
use std::time::Duration;

use fleetbox::testing::{
    CrashFinding, CrashOutcome, CrashReplay, CrashReport, CrashTest, CrashWarning, DifferingFile,
    FaultCoverage, LostBlock, ModelCoverage, RecoveryCoverage, UnrepeatedFailure,
};
use serde_json::{Value, json};

use super::run::{parse_program, start_temporary_vm, unique_name};
use super::{finish_output, ssh};
use crate::args::crash::{CrashArgs, CrashCommand};
use crate::args::process::Process;
use crate::args::{Format, Output};
use crate::{Outcome, render, report};

const EXIT_FINDING: u8 = 1;

pub(super) async fn run(command: CrashCommand) -> Outcome {
    match command {
        CrashCommand::Test(args) => test(*args).await,
        CrashCommand::Replay { name, check, output } => Ok(print_report(
            &CrashReplay::find(&name).await?.run_shell(check.as_deref()).await?,
            &output,
        )),
        CrashCommand::Shell { name, command } => {
            let replay = CrashReplay::find(&name).await?;
            let (vm, mounted) = replay.open().await?;
            if let Err(e) = mounted {
                report::warning(&e.report());
            }
            // The login user may not enter a service's private directory.
            let can_enter =
                vm.command("test").args(["-x", replay.mount_point()]).status().await?.success();
            let workdir = if can_enter { replay.mount_point() } else { "/" };
            let process = Process { workdir: Some(workdir.to_owned()), ..Process::default() };
            let outcome = ssh::run_in_vm(&vm, &process, &parse_program(&command)).await;
            vm.destroy().await.unwrap_or_else(|e| report::error(&e));
            outcome
        }
    }
}

async fn test(mut args: CrashArgs) -> Outcome {
    let test = CrashTest::new()
        .file_system(args.fs)
        .mount_options(args.mount_options)
        .portable(args.portable)
        .strict(args.strict)
        .size(args.size)
        .limit_mib(args.limit)
        .subsets(args.subsets)
        .seed(args.seed)
        .by_sector(args.by_sector)
        .max_states(args.max_states.unwrap_or(usize::MAX))
        .max_time(args.max_time.unwrap_or(Duration::MAX))
        .fresh_forks(args.fresh_forks)
        .real_boots(args.real_boots)
        .io_errors(args.io_errors.unwrap_or_default())
        .max_faults(args.max_faults)
        .recovery(args.recovery)
        .max_recoveries(args.max_recoveries)
        .all_findings(args.all_findings)
        .workload_timeout(args.workload_timeout)
        .check_timeout(args.check_timeout)
        .on_progress(move |line| {
            if !args.quiet {
                drop(writeln!(std::io::stderr(), "crash: {line}"));
            }
        });
    let test = args.flush_delay.into_iter().fold(test, CrashTest::flush_delay);
    let test = args.forks.into_iter().fold(test, CrashTest::forks);
    let test = args.allow_health.into_iter().fold(test, CrashTest::allow_health);
    let test = args.allow_outside.into_iter().fold(test, CrashTest::allow_outside);
    let test = args.mount_point.into_iter().fold(test, CrashTest::mount_point);
    let test = args.models.into_iter().fold(test, CrashTest::models);
    let test = if args.machine.container.container.is_some() { test.container() } else { test };
    test.validate()?;
    args.machine.memory.get_or_insert(args.machine.mem.unwrap_or(1024));
    args.machine.additions.disk_slots.get_or_insert(1);
    let Some(vm) = start_temporary_vm(&unique_name(), &args.machine, false, args.quiet).await?
    else {
        return Ok(130);
    };
    let tested = async {
        if let Some(line) = &args.prepare {
            vm.command("sh").args(["-ec", line]).timeout(args.workload_timeout).run().await?;
        }
        test.run_shell(&vm, &args.setup.unwrap_or_default(), &args.workload, &args.check).await
    };
    let report = tested.await;
    vm.destroy().await.unwrap_or_else(|e| report::error(&e));
    Ok(print_report(&report?, &args.output))
}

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
        CrashOutcome::Failed => EXIT_FINDING,
        _ => super::verdict::INCONCLUSIVE,
    };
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

fn unrepeated_json(once: &UnrepeatedFailure) -> Value {
    json!({ "when": once.when, "failure": once.failure.as_str(), "message": once.message })
}

fn file_json(file: &DifferingFile) -> Value {
    json!({
        "path": file.path,
        "difference": file.difference.as_str(),
        "bytes": file.bytes,
        "uncrashed_bytes": file.uncrashed_bytes,
    })
}

fn finding_json(found: &CrashFinding) -> Value {
    let block = |it: &LostBlock| json!({ "offset": it.offset, "bytes": it.bytes, "file": it.file });
    json!({
        "name": found.name,
        "when": found.when,
        "failure": found.failure.as_str(),
        "message": found.message,
        "marks": found.marks,
        "next_mark": found.next_mark,
        "model": found.model.as_str(),
        "causes": found.causes,
        "files": found.files.iter().map(file_json).collect::<Value>(),
        "files_note": found.files_note,
        "lost_marks": found.lost_marks,
        "lost_blocks": found.lost_blocks.iter().map(block).collect::<Value>(),
        "shrunk": found.is_shrunk,
        "fault": found.fault,
        "during_recovery": found.is_during_recovery,
        "alike": found.alike,
        "replay": found.replay,
        "shell": found.shell,
    })
}
