//! `fleetbox test` runs a host command as the body of a [`Test`], and turns the verdict into an exit code.
//!
//! The library starts the VMs, checks their health afterwards, and writes the failure page, as it does for a Rust test.
//! The command runs in a [`CommandScope`], which describes the VMs in its environment and answers the `fleetbox` calls
//! that it makes.
//!
//! The pytest plugin uses the hidden option `--in-parts`. The command is then only a connection to pytest, which asks
//! for a verdict after each *part*: a test, its teardown, or a later test that shares the VMs.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use fleetbox::__private::{
    FailureText, TestVerdict, is_strict, new_error, run_external, run_in_parts,
};
use fleetbox::testing::Test;
use fleetbox::{Cluster, ErrorKind, Result};
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};

use super::test_vms::{TestVms, on_own_thread};
use crate::args::test::TestArgs;
use crate::harness::inventory::check_groups;
use crate::harness::scope::{CommandScope, ScopeOptions, check_network_access, search_path};
use crate::harness::variables;
use crate::{Outcome, exit_code, render, report};

/// The label of the only VM, if the user names none.
const DEFAULT_LABEL: &str = "vm";
/// How much of the failure's text the teardown gets. It goes into a variable, which Linux limits to 128 KiB.
const FAILURE_CHARS_MAX: usize = 20_000;

/// How far the test's command got. The library's verdict only says that the test failed, so this decides the exit code.
#[derive(Clone, Copy)]
enum CommandState {
    NotRun,
    Running,
    Exited(u8),
    /// It succeeded but probably checked nothing, which `--strict` does not accept.
    Inconclusive,
}

pub(super) async fn run(args: TestArgs) -> Outcome {
    // Catch mistakes in the command line before spending time on VMs.
    check_network_access(args.in_network)?;
    // The labels in a snapshot or a Compose file are not known yet, so their groups are checked later.
    if args.source.from.is_none() && args.source.compose.is_none() {
        let labels = match &args.vms {
            Some(labels) => labels.0.clone(),
            None => vec![DEFAULT_LABEL.to_owned()],
        };
        check_groups(&args.group, &labels)?;
    }
    if !is_runnable(&args.command[0]) {
        let message = format!("no executable named \"{}\" on this host", args.command[0].display());
        let hint =
            "check the name and its permissions; for a shell command, use `-- sh -ec COMMAND`";
        report::error(&new_error(ErrorKind::NotFound, message, Some(hint)));
        return Ok(exit_code::PROGRAM_NOT_FOUND);
    }
    let in_parts = args.in_parts;
    tokio::select! {
        biased;
        // An interrupt needs no cleanup here. When this process exits, the holder (the background process that runs the
        // VMs) removes them, and the guard process (`harness::guard`) kills the command.
        () = crate::interrupted(), if !in_parts => Ok(exit_code::INTERRUPTED),
        ended = until_pytest_leaves(), if in_parts => ended.map(|()| exit_code::INTERRUPTED),
        outcome = on_own_thread(move || run_test(args)) => outcome,
    }
}

/// Returns when pytest closes our standard input, for example by dying, or sends SIGTERM.
async fn until_pytest_leaves() -> Result<()> {
    crate::interrupt::take_over();
    // Ignore Ctrl-C. pytest gets it too, and still needs the VMs to tear down its fixtures.
    let _ignored = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut stdin = tokio::io::stdin();
    tokio::select! {
        _ = terminate.recv() => {}
        _ = stdin.read_u8() => {}
    }
    Ok(())
}

fn run_test(args: TestArgs) -> Outcome {
    let options = ScopeOptions {
        is_strict: args.strict || is_strict(),
        groups: args.group.clone(),
        ..ScopeOptions::default()
    };
    let program = Path::new(&args.command[0]).file_name().unwrap_or_default();
    let test = Test::new(args.name.unwrap_or_else(|| program.display().to_string()));
    let vms = TestVms {
        labels: args.vms,
        default_labels: &[DEFAULT_LABEL],
        source: args.source,
        setup: &args.setup,
    };
    let mut test = vms.add_to(test, &options);
    if let Some(timeout) = args.test_timeout {
        test = test.timeout(timeout);
    }
    for pattern in &args.allow_health {
        test = test.allow_health(pattern);
    }
    let command_line = args.reproduce.unwrap_or_else(render::own_command_line);
    if args.in_parts {
        run_in_parts(test, command_line, async |cluster, parts| {
            let scope =
                CommandScope::open(cluster, ScopeOptions { parts: Some(parts), ..options }).await?;
            let mut command = scope.program(&args.command[0]).await?;
            let code = scope.run(command.args(&args.command[1..])).await?;
            scope.conclude("the connection to pytest", code).await
        })?;
        // pytest has received each part's verdict and reports it itself, so a failed part does not fail this process.
        return Ok(0);
    }

    // `--in-network` applies only to the command, not to the setup or the teardown.
    let body_options = ScopeOptions { in_network: args.in_network, ..options.clone() };
    let mut state = CommandState::NotRun;
    let verdict = run_external(
        test,
        command_line,
        async |cluster| run_command(cluster, &args.command, body_options, &mut state).await,
        async |cluster, verdict| match &args.teardown {
            Some(line) => {
                tear_down(cluster, options, line, verdict, args.setup.setup_timeout).await
            }
            None => Ok(()),
        },
    )?;
    Ok(report_verdict(&verdict, state))
}

/// Reports the test's failure, if any, and returns the exit code.
fn report_verdict(verdict: &TestVerdict, state: CommandState) -> u8 {
    let Some(failure) = &verdict.failure else { return 0 };
    let (error_kind, code) = match state {
        // The command is never started if one of the user's kernel modules has crashed during the boot.
        CommandState::NotRun if verdict.has_failed_kernel => ("unhealthy", exit_code::GUEST_FAILED),
        CommandState::NotRun => ("failed", exit_code::NO_RESULT),
        CommandState::Running => (ErrorKind::TimedOut.as_str(), exit_code::TIMED_OUT),
        CommandState::Inconclusive => ("inconclusive", exit_code::INCONCLUSIVE),
        // The command succeeded, so it was the health check that failed the test.
        CommandState::Exited(0) if verdict.is_inconclusive => {
            ("inconclusive", exit_code::INCONCLUSIVE)
        }
        CommandState::Exited(0) => ("unhealthy", exit_code::GUEST_FAILED),
        CommandState::Exited(code) => ("test_failed", code),
    };
    report::failed_with_kind(error_kind, failure);
    code
}

/// The body of the test. It records its progress in `state`.
async fn run_command(
    cluster: &Cluster,
    words: &[OsString],
    options: ScopeOptions,
    state: &mut CommandState,
) -> Result<(), FailureText> {
    let is_strict = options.is_strict;
    // On a timeout, the library drops this future. The state then stays `Running`, which is how we recognize that case.
    *state = CommandState::Running;
    let run = async {
        let scope = CommandScope::open(cluster, options).await?;
        let mut command = scope.program(&words[0]).await?;
        let code = scope.run(command.args(&words[1..])).await?;
        Result::Ok((scope, code))
    };
    let (scope, code) =
        run.await.inspect_err(|_: &fleetbox::Error| *state = CommandState::NotRun)?;
    *state = CommandState::Exited(code);

    // A success is in doubt if, for example, the command never contacted its VMs. That is a warning, or a failure with
    // `--strict`. `conclude` consumes the scope, so ask first. It also turns a nonzero exit code into an error, which
    // takes precedence over the doubt.
    let program = words[0].display().to_string();
    let doubt = scope.doubt().map(|doubt| format!("the command `{program}` {doubt}"));
    scope.conclude(&program, code).await?;
    match doubt {
        Some(doubt) if is_strict => {
            *state = CommandState::Inconclusive;
            return Err(FailureText(doubt));
        }
        Some(doubt) => report::warning(&doubt),
        None => {}
    }
    Ok(())
}

/// Runs the `--teardown` command, and tells it in variables whether and why the test has failed.
async fn tear_down(
    cluster: &Cluster,
    options: ScopeOptions,
    line: &str,
    verdict: &TestVerdict,
    timeout: Duration,
) -> Result<()> {
    let scope = CommandScope::open(cluster, options).await?;
    let mut command = scope.shell(line).await?;
    let failure = fleetbox::harmless(verdict.failure.as_deref().unwrap_or_default().as_bytes());
    command.env(variables::FAILURE, format!("{failure:.FAILURE_CHARS_MAX$}"));
    command.env(variables::FAILURE_PAGE, verdict.page.clone().unwrap_or_default());
    let Ok(code) = tokio::time::timeout(timeout, scope.run(&mut command)).await else {
        let message = "the teardown timed out".to_owned();
        return Err(new_error(ErrorKind::TimedOut, message, Some("raise --setup-timeout")));
    };
    scope.conclude("the teardown", code?).await
}

/// Whether the program is an executable file, or the name of one in `PATH`.
fn is_runnable(program: &OsStr) -> bool {
    let is_executable = |path: &Path| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    if program.as_encoded_bytes().contains(&b'/') {
        return is_executable(program.as_ref());
    }

    // `CommandScope` adds fleetbox itself to the command's PATH.
    program == "fleetbox"
        || std::env::split_paths(&search_path()).any(|dir| is_executable(&dir.join(program)))
}
