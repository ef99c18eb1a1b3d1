//! Owns `run`: runs a command in a new VM, which is deleted when the command ends in any way.

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use fleetbox::{Error, Vm};

use super::libraries::{self, Libraries};
use super::process::{self, Program};
use super::timeout::with_command_timeout;
use super::verdict::{FailOn, HealthPolicy, TIMED_OUT};
use super::{host_files, ssh};
use crate::args::process::Process;
use crate::args::start::Run;
use crate::args::vm_options::VmOptions;
use crate::progress::ProgressDisplay;
use crate::share::SharePlan;
use crate::share::places::Places;
use crate::share::scope::Scope;
use crate::share::variables::LIBRARY_PATH;
use crate::{Outcome, report};

/// Where a host program goes if it does not run in the login's home directory.
const SHARED_DIR: &str = "/tmp/fleetbox-run";

pub(super) async fn run(args: Run) -> Outcome {
    let additions = &args.machine.additions;
    let has_own_kernel = additions.kernel.is_some() || additions.modules.is_some();
    let fail_on = if has_own_kernel { FailOn::KernelFailure } else { FailOn::Nothing };
    let Some(health) = HealthPolicy::from_args(&args.health, fail_on) else { return Ok(2) };
    let Ok(plan) = share_plan(&args).inspect_err(report::error) else { return Ok(2) };
    // A kernel often runs only once, and then a lean boot is faster than saving and restoring a golden snapshot.
    let cold = args.cold || additions.lean;
    let Some(vm) = start_temporary_vm(&unique_name(), &args.machine, cold, args.quiet).await?
    else {
        return Ok(130);
    };
    let command = Box::pin(async {
        match &plan {
            Some(plan) => {
                host_files::run(&vm, plan, &args.process, &parse_program(&args.command)).await
            }
            None => run_in_guest(&vm, &args).await,
        }
    });
    let limited = async {
        with_command_timeout(&vm, args.command_timeout, None, command)
            .await
            .unwrap_or(Ok(TIMED_OUT))
    };
    let outcome = health.run_and_check(&vm, "run", limited).await;
    // The VM would be deleted when this process ends; doing it here means that the next command no longer sees it.
    if let Err(e) = vm.destroy().await {
        report::error(&e);
    }
    outcome
}

fn share_plan(args: &Run) -> Result<Option<SharePlan>, Error> {
    let files = Some(&args.host_files).filter(|files| files.is_requested());
    files.map(|files| SharePlan::new(files, &Places::of_this_host())).transpose()
}

async fn run_in_guest(vm: &Vm, args: &Run) -> Outcome {
    let host = host_program(&args.command);
    let guest = match host {
        Some(path) => copy_program_in(vm, args, path).await?,
        None => None,
    };
    let (Some(host), Some(guest)) = (host, guest) else {
        return ssh::run_in_vm(vm, &args.process, &parse_program(&args.command)).await;
    };
    let given = args.process.env.iter().rfind(|(name, _)| name == LIBRARY_PATH);
    let copied = Libraries::of_program(host.as_ref()).await?.copy_in(vm, &Scope::default()).await?;
    let given = given.map(|(_, path)| path.as_str());
    let dirs: Vec<_> = given.into_iter().chain(copied.and_then(Path::to_str)).collect();
    let search_path = (!dirs.is_empty()).then(|| dirs.join(":"));
    let mut options = args.process.clone();
    options.env.extend(search_path.clone().map(|path| (LIBRARY_PATH.to_owned(), path)));
    let mut words = args.command.clone();
    let is_line = words[0] != host;
    words[0] = words[0].to_string_lossy().replacen(host, &guest, 1).into();
    let program = if is_line { Program::Line(&words[0]) } else { Program::Words(&words) };
    let code = ssh::run_in_vm(vm, &options, &program).await?;
    libraries::explain_start_failure(
        vm,
        code,
        guest.as_ref(),
        search_path.as_ref().map(AsRef::as_ref),
    )
    .await;
    Ok(code)
}

/// The file `./NAME` of this host with which the command or its shell line begins.
fn host_program(command: &[OsString]) -> Option<&str> {
    let first = command.first()?.to_str().filter(|word| word.starts_with("./"))?;
    let ends_word = |c: char| c.is_whitespace() || ";&|<>".contains(c);
    let in_line = first.split(ends_word).next().filter(|_| command.len() == 1);
    [first].into_iter().chain(in_line).find(|path| Path::new(path).is_file())
}

/// Copies in a program of this host, unless the guest has one of that name. Returns the path to run it by.
async fn copy_program_in(vm: &Vm, args: &Run, path: &str) -> Result<Option<String>, Error> {
    let place = Process { env: Vec::new(), ..args.process.clone() };
    let test = ["test", "-e", path].map(OsString::from);
    if process::build_command(vm, &place, &Program::Words(&test)).await?.status().await?.success() {
        return Ok(None);
    }
    if place.user.is_none() && place.workdir.is_none() {
        let mut prepare = vm.command("sh");
        let home = prepare.args(["-c", r#"mkdir -p "${0%/*}" && pwd"#, path]).run().await?;
        vm.copy_to(path, &format!("{}{}", home.stdout_text(), &path[1..])).await?;
        return Ok(Some(path.to_owned()));
    }
    // Another user may not enter the login's home, and another directory may be a mount of the host.
    let guest = format!("{SHARED_DIR}/{}", path.rsplit('/').next().unwrap_or_default());
    vm.command("mkdir").args(["-p", SHARED_DIR]).run().await?;
    vm.copy_to(path, &guest).await?;
    vm.command("chmod").args(["-R", "a+rX", SHARED_DIR]).run().await?;
    Ok(Some(guest))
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
    machine: &VmOptions,
    cold: bool,
    quiet: bool,
) -> Result<Option<Vm>, Error> {
    let mut builder = machine.apply_to(Vm::builder(name)).ephemeral(true).warm(!cold);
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

/// The final x keeps the name from being read as a member of a cluster `run`.
pub(super) fn unique_name() -> String {
    format!("run-{:08x}x", RandomState::new().hash_one(0) as u32)
}
