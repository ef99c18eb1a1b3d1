//! `fleetbox run` runs a command in a new VM, and deletes the VM however the command ends.
//!
//! The command normally comes from the guest's image. If it begins with `./NAME` and that file exists only on the host,
//! the file is copied in first, with its libraries. With `--share` or `--host-root`, `host_files` runs the command
//! instead. `runner` and `crash` use this file's functions for their temporary VMs too.

use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use fleetbox::{Error, Vm};

use super::libraries::{self, Libraries};
use super::process::{self, Program};
use super::timeout::with_command_timeout;
use super::verdict::{FailOn, HealthPolicy};
use super::{host_files, ssh};
use crate::args::process::Process;
use crate::args::start::Run;
use crate::args::vm_options::VmOptions;
use crate::progress::ProgressDisplay;
use crate::share::SharePlan;
use crate::share::places::Places;
use crate::share::scope::Scope;
use crate::share::variables::LIBRARY_PATH;
use crate::{Outcome, exit_code, report};

/// The guest directory for a host program that does not run in the login user's home directory.
const SHARED_DIR: &str = "/tmp/fleetbox-run";

pub(super) async fn run(args: Run) -> Outcome {
    let additions = &args.machine.additions;
    let has_own_kernel = additions.kernel.is_some() || additions.modules.is_some();
    // A kernel failure, such as an oops, only fails the command if the user's own kernel or modules are being tested.
    let fail_on = if has_own_kernel { FailOn::KernelFailure } else { FailOn::Nothing };

    // Invalid options are reported here, with their own exit code. `main` would exit with 255 for a returned error, as
    // it does for every command that passes on a program's exit code.
    let Some(health) = HealthPolicy::from_args(&args.health, fail_on) else {
        return Ok(exit_code::INVALID_REQUEST);
    };
    let Ok(plan) = share_plan(&args).inspect_err(report::error) else {
        return Ok(exit_code::INVALID_REQUEST);
    };

    // A start normally restores a golden snapshot, which caches the first boot. A lean boot, which skips systemd and
    // cloud-init, does not: its kernel often runs only once, and booting is then faster than saving and restoring.
    let cold = args.cold || additions.lean;
    let started = start_temporary_vm(&unique_name("run"), &args.machine, cold, args.quiet).await?;
    let Some(vm) = started else { return Ok(exit_code::INTERRUPTED) };

    // The command runs inside the timeout, which runs inside the health check. So the guest's logs are still searched
    // after a timeout, which they may explain.
    let command = Box::pin(async {
        match &plan {
            Some(plan) => {
                host_files::run(&vm, plan, &args.process, &parse_program(&args.command)).await
            }
            None => run_in_guest(&vm, &args).await,
        }
    });
    let timed_command = async {
        let finished = with_command_timeout(&vm, args.command_timeout, None, command).await;
        finished.unwrap_or(Ok(exit_code::TIMED_OUT))
    };
    let outcome = health.run_and_check(&vm, "run", timed_command).await;
    destroy_temporary_vm(&vm).await;
    outcome
}

/// Lists the host files to share, if the user asked for any.
fn share_plan(args: &Run) -> Result<Option<SharePlan>, Error> {
    if !args.host_files.is_requested() {
        return Ok(None);
    }
    SharePlan::new(&args.host_files, &Places::of_this_host()).map(Some)
}

async fn run_in_guest(vm: &Vm, args: &Run) -> Outcome {
    if let Some(host_path) = host_program(&args.command)
        && let Some(guest_path) = copy_program_in(vm, args, host_path).await?
    {
        return run_copied_program(vm, args, host_path, &guest_path).await;
    }
    ssh::run_in_vm(vm, &args.process, &parse_program(&args.command)).await
}

/// Runs a command whose program has been copied from `host_path` to `guest_path`.
async fn run_copied_program(vm: &Vm, args: &Run, host_path: &str, guest_path: &str) -> Outcome {
    let libraries = Libraries::of_program(host_path.as_ref()).await?;
    // The empty scope says that no host path is shared with the guest, so all of the user's libraries are copied.
    let library_dir = libraries.copy_in(vm, &Scope::default()).await?;

    // The loader searches the directories from the user's `--env` first, and then the copied libraries.
    let mut library_dirs: Vec<&str> = Vec::new();
    if let Some((_, given)) = args.process.env.iter().rfind(|(name, _)| name == LIBRARY_PATH) {
        library_dirs.push(given);
    }
    library_dirs.extend(library_dir.and_then(Path::to_str));
    let search_path = if library_dirs.is_empty() { None } else { Some(library_dirs.join(":")) };
    let mut options = args.process.clone();
    if let Some(path) = &search_path {
        options.env.push((LIBRARY_PATH.to_owned(), path.clone()));
    }

    // The first word is either the program itself, or a shell command line that begins with it.
    let mut words = args.command.clone();
    let is_shell_line = words[0] != host_path;
    words[0] = words[0].to_string_lossy().replacen(host_path, guest_path, 1).into();
    let program = if is_shell_line { Program::Line(&words[0]) } else { Program::Words(&words) };

    let code = ssh::run_in_vm(vm, &options, &program).await?;
    let search_path = search_path.as_deref().map(OsStr::new);
    libraries::explain_start_failure(vm, code, guest_path.as_ref(), search_path).await;
    Ok(code)
}

/// Returns the path `./NAME` with which the command begins, if that is a file on this host.
fn host_program(command: &[OsString]) -> Option<&str> {
    let first = command.first()?.to_str()?;
    if !first.starts_with("./") {
        return None;
    }
    if Path::new(first).is_file() {
        return Some(first);
    }
    if command.len() > 1 {
        return None;
    }

    // A single argument is a shell command line, such as `./test | tail`, so try its first word.
    let ends_word = |c: char| c.is_whitespace() || ";&|<>".contains(c);
    let program = first.split(ends_word).next()?;
    Path::new(program).is_file().then_some(program)
}

/// Copies the host program `./NAME` into the guest, and returns the path by which to run it. Returns `None` if the
/// guest has a file at that path already.
async fn copy_program_in(vm: &Vm, args: &Run, path: &str) -> Result<Option<String>, Error> {
    // The path is relative, so look for it as the command's user, and in the command's directory.
    let options = Process { env: Vec::new(), ..args.process.clone() };
    let test_words = ["test", "-e", path].map(OsString::from);
    let mut test = process::build_command(vm, &options, &Program::Words(&test_words)).await?;
    if test.status().await?.success() {
        return Ok(None);
    }

    // By default, the command runs in the login user's home, and the program keeps its relative path.
    if options.user.is_none() && options.workdir.is_none() {
        let mut make_parent = vm.command("sh");
        make_parent.args(["-c", r#"mkdir -p "${0%/*}" && pwd"#, path]);
        let home = make_parent.run().await?.stdout_text();
        let without_dot = &path[1..];
        vm.copy_to(path, &format!("{home}{without_dot}")).await?;
        return Ok(Some(path.to_owned()));
    }

    // Otherwise, it goes to a neutral place. Another user may be unable to enter the login user's home, and another
    // working directory may be a live mount of a host directory.
    let file_name = path.rsplit('/').next().unwrap_or_default();
    let guest_path = format!("{SHARED_DIR}/{file_name}");
    vm.command("mkdir").args(["-p", SHARED_DIR]).run().await?;
    vm.copy_to(path, &guest_path).await?;
    vm.command("chmod").args(["-R", "a+rX", SHARED_DIR]).run().await?;
    Ok(Some(guest_path))
}

/// A single word is run as a shell command line, several are passed on unchanged, and none means a login shell.
pub(super) fn parse_program(words: &[OsString]) -> Program<'_> {
    match words {
        [] => Program::LoginShell,
        [line] => Program::Line(line),
        words => Program::Words(words),
    }
}

/// Starts a VM that is deleted when this process ends. Returns `None` if the start is interrupted by a signal.
pub(super) async fn start_temporary_vm(
    name: &str,
    options: &VmOptions,
    cold: bool,
    quiet: bool,
) -> Result<Option<Vm>, Error> {
    let mut builder = options.apply_to(Vm::builder(name)).ephemeral(true).warm(!cold);
    let display = (!quiet).then(ProgressDisplay::new);
    if let Some(display) = &display {
        builder = builder.on_progress(display.sink(name));
    }
    tokio::select! {
        // Polled first, so that signals are handled before the start creates anything. Dropping the start undoes it.
        biased;
        () = crate::interrupted() => Ok(None),
        vm = builder.start() => vm.map(Some),
    }
}

/// Deletes a temporary VM, and reports any error. The VM would be deleted anyway once this process has ended, but the
/// user's next command might still see it.
pub(super) async fn destroy_temporary_vm(vm: &Vm) {
    if let Err(e) = vm.destroy().await {
        report::error(&e);
    }
}

/// Makes a random VM name. The final `x` matters if the random part is all digits: a name such as `run-12345678` would
/// be read as a member of the cluster `run`.
pub(super) fn unique_name(prefix: &str) -> String {
    format!("{prefix}-{:08x}x", RandomState::new().hash_one(0) as u32)
}
