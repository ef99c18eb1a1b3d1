//! `test`: runs a host command as the body of a [`Test`], and turns the verdict into an exit code.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use fleetbox::__private::{
    FailureText, TestVerdict, is_strict, new_error, run_external, run_in_parts,
};
use fleetbox::testing::{Setup, Test};
use fleetbox::{Cluster, ErrorKind, Result};
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::verdict::{INCONCLUSIVE, UNHEALTHY};
use crate::args::test::TestArgs;
use crate::harness::inventory::check_groups;
use crate::harness::scope::{CommandScope, ScopeOptions, check_network_access, search_path};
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
    /// It succeeded, but `--strict` does not believe it.
    Doubted,
}

pub(super) async fn run(args: TestArgs) -> Outcome {
    check_network_access(args.in_network)?;
    // The labels of a snapshot or a Compose file are not known yet.
    if args.from.is_none() && args.compose.is_none() {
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
    // A test drives its own runtime, so it needs its own thread.
    let (sender, outcome) = oneshot::channel();
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || drop(sender.send(conduct(args))))?;
    tokio::select! {
        biased;
        // When this process exits, the holder removes the VMs and the guard ends the command.
        () = crate::interrupted(), if !in_parts => Ok(130),
        ended = abandoned(), if in_parts => ended.map(|()| 130),
        outcome = outcome => outcome.unwrap_or_else(|_| Err(new_error(ErrorKind::Internal, "the test panicked".to_owned(), None))),
    }
}

/// Returns when pytest is gone or ends this process. After Ctrl-C, it still needs the VMs to tear down its fixtures.
async fn abandoned() -> Result<()> {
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

fn conduct(args: TestArgs) -> Outcome {
    let options = ScopeOptions {
        is_strict: args.strict || is_strict(),
        groups: args.group.clone(),
        ..ScopeOptions::default()
    };
    let test = describe(&args, &options);
    let TestArgs { machine, durable, cold, .. } = args;
    let test = test.vm(move |vm| {
        let vm = machine.of(vm).warm(!cold);
        if durable { vm.durable(true) } else { vm }
    });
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
            Some(line) => tear_down(cluster, options, line, verdict, args.setup_timeout).await,
            None => Ok(()),
        },
    )?;
    let Some(failure) = verdict.failure else { return Ok(0) };
    let (kind, code) = match state {
        CommandState::NotRun => ("failed", u8::MAX),
        CommandState::Running => (ErrorKind::TimedOut.as_str(), TIMED_OUT),
        CommandState::Doubted => ("inconclusive", INCONCLUSIVE),
        CommandState::Exited(0) => ("unhealthy", UNHEALTHY),
        CommandState::Exited(code) => ("test_failed", code),
    };
    report::failed_as(kind, &failure);
    Ok(code)
}

/// The test, without its VM options.
fn describe(args: &TestArgs, options: &ScopeOptions) -> Test {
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
        test = test.setup(setup(args, line, options));
    }
    let test = args.from.iter().fold(test, Test::from);
    let test = args.test_timeout.into_iter().fold(test, Test::timeout);
    args.allow_health.iter().fold(test, Test::allow_health)
}

fn setup(args: &TestArgs, line: &str, options: &ScopeOptions) -> Setup {
    let name = args.setup_name.clone().unwrap_or_else(|| format!("`{line}`"));
    let command = SetupCommand {
        name: name.clone(),
        line: line.to_owned(),
        variables: args.setup_value.clone(),
        options: options.clone(),
    };
    let mut setup = Setup::new(&name, line, move |cluster| command.clone().run(cluster))
        .inputs(&args.setup_input)
        .exclude(&args.setup_exclude)
        .env(&args.setup_env)
        .rerun(args.rerun_setup)
        .timeout(args.setup_timeout);
    setup = args.setup_value.iter().fold(setup, Setup::value);
    setup = args.group.iter().fold(setup, Setup::value);
    for (name, digest) in args.setup_parts.iter().flatten() {
        setup = setup.part(name, digest);
    }
    if options.is_strict { setup.strict() } else { setup }
}

#[derive(Clone)]
struct SetupCommand {
    name: String,
    line: String,
    variables: Vec<(String, String)>,
    options: ScopeOptions,
}

impl SetupCommand {
    async fn run(self, cluster: Cluster) -> Result<(), FailureText> {
        let is_strict = self.options.is_strict;
        let scope = CommandScope::open(&cluster, self.options).await?;
        let code = scope.run(scope.setup_shell(&self.line).await?.envs(self.variables)).await?;
        let doubt = scope.doubt();
        scope.conclude("it", code).await?;
        match doubt {
            Some(doubt) if is_strict => return Err(FailureText(format!("it {doubt}"))),
            Some(doubt) => report::warning(&format!("the setup {} {doubt}", self.name)),
            None => {}
        }
        Ok(())
    }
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
            *state = CommandState::Doubted;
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
