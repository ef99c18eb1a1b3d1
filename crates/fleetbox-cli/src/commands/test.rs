//! `test`: runs a host command as the body of a [`Test`], and turns the verdict into an exit code.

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
use super::verdict::{INCONCLUSIVE, TIMED_OUT, UNHEALTHY};
use crate::args::test::TestArgs;
use crate::harness::inventory::check_groups;
use crate::harness::scope::{CommandScope, ScopeOptions, check_network_access, search_path};
use crate::harness::variables;
use crate::{Outcome, render, report};

/// The exit code that shells use for this case.
const NOT_FOUND: u8 = 127;

/// How far the test's command got.
#[derive(Clone, Copy)]
enum CommandState {
    NotRun,
    Running,
    Exited(u8),
    /// It succeeded, but `--strict` does not believe it.
    Inconclusive,
}

pub(super) async fn run(args: TestArgs) -> Outcome {
    check_network_access(args.in_network)?;
    // The labels of a snapshot or a Compose file are not known yet.
    if args.source.from.is_none() && args.source.compose.is_none() {
        check_groups(
            &args.group,
            &args.vms.clone().map_or_else(|| vec!["vm".to_owned()], |it| it.0),
        )?;
    }
    if !is_runnable(&args.command[0]) {
        let message = format!("no executable named \"{}\" on this host", args.command[0].display());
        let hint =
            "check the name and its permissions; for a shell command, use `-- sh -ec COMMAND`";
        report::error(&new_error(ErrorKind::NotFound, message, Some(hint)));
        return Ok(NOT_FOUND);
    }
    let in_parts = args.in_parts;
    tokio::select! {
        biased;
        // When this process exits, the holder removes the VMs and the guard ends the command.
        () = crate::interrupted(), if !in_parts => Ok(130),
        ended = until_pytest_leaves(), if in_parts => ended.map(|()| 130),
        outcome = on_own_thread(move || run_test(args)) => outcome,
    }
}

/// Returns when pytest is gone or ends this process. After Ctrl-C, it still needs the VMs to tear down its fixtures.
async fn until_pytest_leaves() -> Result<()> {
    crate::interrupt::take_over();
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
        default_labels: &["vm"],
        source: args.source,
        setup: &args.setup,
    };
    let test = vms.add_to(test, &options);
    let test = args.test_timeout.into_iter().fold(test, Test::timeout);
    let test = args.allow_health.iter().fold(test, Test::allow_health);
    let command_line = args.reproduce.unwrap_or_else(render::own_command_line);
    if args.in_parts {
        run_in_parts(test, command_line, async |cluster, parts| {
            let scope =
                CommandScope::open(cluster, ScopeOptions { parts: Some(parts), ..options }).await?;
            let code =
                scope.run(scope.program(&args.command[0]).await?.args(&args.command[1..])).await?;
            scope.conclude("the connection to pytest", code).await
        })?;
        return Ok(0);
    }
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
    let Some(failure) = verdict.failure else { return Ok(0) };
    let (kind, code) = match state {
        CommandState::NotRun if verdict.has_failed_kernel => ("unhealthy", UNHEALTHY),
        CommandState::NotRun => ("failed", u8::MAX),
        CommandState::Running => (ErrorKind::TimedOut.as_str(), TIMED_OUT),
        CommandState::Inconclusive => ("inconclusive", INCONCLUSIVE),
        CommandState::Exited(0) if verdict.is_inconclusive => ("inconclusive", INCONCLUSIVE),
        CommandState::Exited(0) => ("unhealthy", UNHEALTHY),
        CommandState::Exited(code) => ("test_failed", code),
    };
    report::failed_with_kind(kind, &failure);
    Ok(code)
}

async fn run_command(
    cluster: &Cluster,
    words: &[OsString],
    options: ScopeOptions,
    state: &mut CommandState,
) -> Result<(), FailureText> {
    let is_strict = options.is_strict;
    // The timeout drops this future, which leaves the state as it is.
    *state = CommandState::Running;
    let run = async {
        let scope = CommandScope::open(cluster, options).await?;
        let code = scope.run(scope.program(&words[0]).await?.args(&words[1..])).await?;
        Result::Ok((scope, code))
    };
    let (scope, code) =
        run.await.inspect_err(|_: &fleetbox::Error| *state = CommandState::NotRun)?;
    *state = CommandState::Exited(code);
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
    // Linux limits a variable to 128 KiB.
    command.env(variables::FAILURE, format!("{failure:.20000}"));
    command.env(variables::FAILURE_PAGE, verdict.page.clone().unwrap_or_default());
    let Ok(code) = tokio::time::timeout(timeout, scope.run(&mut command)).await else {
        let message = "the teardown timed out".to_owned();
        return Err(new_error(ErrorKind::TimedOut, message, Some("raise --setup-timeout")));
    };
    scope.conclude("the teardown", code?).await
}

fn is_runnable(program: &OsStr) -> bool {
    let is_executable = |path: &Path| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    if program.as_encoded_bytes().contains(&b'/') {
        return is_executable(program.as_ref());
    }
    // The command's PATH will always contain this program.
    program == "fleetbox"
        || std::env::split_paths(&search_path()).any(|dir| is_executable(&dir.join(program)))
}
