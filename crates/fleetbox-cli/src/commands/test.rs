//! `test`: runs a host command as the body of a [`Test`], and turns the verdict into an exit code.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::__private::{FailureText, TestVerdict, new_error, run_external};
use fleetbox::testing::{Setup, Test};
use fleetbox::{Cluster, ErrorKind, Result};
use tokio::sync::oneshot;

use super::verdict::UNHEALTHY;
use crate::args::test::TestArgs;
use crate::harness::scope::{CommandScope, check_network_access, search_path};
use crate::harness::variables;
use crate::{Outcome, render, report};

/// The exit codes that timeout(1) and shells use for these cases.
const TIMED_OUT: u8 = 124;
const NOT_FOUND: u8 = 127;
/// Unoptimized builds keep large futures on the stack. This is what a main thread gets.
const STACK_BYTES: usize = 8 << 20;

/// How far the test's command got.
#[derive(Clone, Copy)]
enum CommandState {
    NotRun,
    Running,
    Exited(u8),
}

pub(super) async fn run(args: TestArgs) -> Outcome {
    check_network_access(args.in_network)?;
    if !is_runnable(&args.command[0]) {
        let message = format!("no executable named \"{}\" on this host", args.command[0].display());
        let hint =
            "check the name and its permissions; for a shell command, use `-- sh -ec COMMAND`";
        report::error(&new_error(ErrorKind::NotFound, message, Some(hint)));
        return Ok(NOT_FOUND);
    }
    // A test drives its own runtime, so it needs its own thread.
    let (sender, outcome) = oneshot::channel();
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || drop(sender.send(conduct(args))))?;
    tokio::select! {
        biased;
        // When this process exits, the holder removes the VMs and the guard ends the command.
        () = crate::interrupted() => Ok(130),
        outcome = outcome => outcome.unwrap_or_else(|_| Err(new_error(ErrorKind::Internal, "the test panicked".to_owned(), None))),
    }
}

fn conduct(args: TestArgs) -> Outcome {
    let test = describe(&args);
    let TestArgs { machine, durable, cold, .. } = args;
    let test = test.vm(move |vm| {
        let vm = machine.of(vm).warm(!cold);
        if durable { vm.durable(true) } else { vm }
    });
    let mut state = CommandState::NotRun;
    let verdict = run_external(
        test,
        args.reproduce.unwrap_or_else(render::own_command_line),
        async |cluster| run_command(cluster, &args.command, args.in_network, &mut state).await,
        async |cluster, verdict| match &args.teardown {
            Some(line) => tear_down(cluster, line, verdict, args.setup_timeout).await,
            None => Ok(()),
        },
    )?;
    let Some(failure) = verdict.failure else { return Ok(0) };
    let (kind, code) = match state {
        CommandState::NotRun => ("failed", u8::MAX),
        CommandState::Running => (ErrorKind::TimedOut.as_str(), TIMED_OUT),
        CommandState::Exited(0) => ("unhealthy", UNHEALTHY),
        CommandState::Exited(code) => ("test_failed", code),
    };
    report::failed_as(kind, &failure);
    Ok(code)
}

/// The test, without its VM options.
fn describe(args: &TestArgs) -> Test {
    let program = Path::new(&args.command[0]).file_name().unwrap_or_default();
    let mut test = Test::new(args.name.clone().unwrap_or_else(|| program.display().to_string()));
    if let Some(labels) = &args.vms {
        test = test.vms(labels.0.len()).names(&labels.0);
    } else if let Some(path) = &args.compose {
        test = test.compose(path);
    } else if args.from.is_none() {
        test = test.names(["vm"]);
    }
    if let Some(line) = &args.setup {
        let name = args.setup_name.clone().unwrap_or_else(|| format!("`{line}`"));
        test = test.setup(setup(&name, line).inputs(&args.setup_input).timeout(args.setup_timeout));
    }
    let test = args.from.iter().fold(test, Test::from);
    let test = args.test_timeout.into_iter().fold(test, Test::timeout);
    args.allow_health.iter().fold(test, Test::allow_health)
}

fn setup(name: &str, line: &str) -> Setup {
    // The script itself is the input that is forgotten most easily: `./install.sh` or `sh install.sh`.
    let words = line.split_whitespace().filter(|word| !word.starts_with('-'));
    let scripts = words.take(2).map(PathBuf::from).filter(|path| path.is_file());
    let command = line.to_owned();
    let function = move |cluster| run_setup(cluster, command.clone());
    Setup::new(name, line, function).inputs(scripts)
}

async fn run_setup(cluster: Cluster, line: String) -> Result<(), FailureText> {
    let scope = CommandScope::open(&cluster, false).await?;
    let code = scope.run(&mut scope.shell(&line).await?).await?;
    Ok(scope.conclude("it", code).await?)
}

async fn run_command(
    cluster: &Cluster,
    words: &[OsString],
    in_network: bool,
    state: &mut CommandState,
) -> Result<(), FailureText> {
    // The timeout drops this future, which leaves the state as it is.
    *state = CommandState::Running;
    let run = async {
        let scope = CommandScope::open(cluster, in_network).await?;
        let code = scope.run(scope.program(&words[0]).await?.args(&words[1..])).await?;
        Result::Ok((scope, code))
    };
    let (scope, code) =
        run.await.inspect_err(|_: &fleetbox::Error| *state = CommandState::NotRun)?;
    *state = CommandState::Exited(code);
    Ok(scope.conclude(&words[0].display().to_string(), code).await?)
}

async fn tear_down(
    cluster: &Cluster,
    line: &str,
    verdict: &TestVerdict,
    timeout: Duration,
) -> Result<()> {
    let scope = CommandScope::open(cluster, false).await?;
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
