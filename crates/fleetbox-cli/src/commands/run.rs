//! Owns `run`: runs a command in a new VM, which is deleted when the command ends in any way.

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use fleetbox::{Error, Vm};

use super::health::{FailOn, HealthPolicy};
use super::process::Program;
use super::ssh;
use crate::args::machine::Machine;
use crate::args::start::Run;
use crate::progress::Display;
use crate::{Outcome, report};

pub(super) async fn run(args: Run) -> Outcome {
    let has_own_kernel = args.machine.additions.kernel.is_some();
    let fail_on = if has_own_kernel { FailOn::KernelFailure } else { FailOn::Nothing };
    let Some(health) = HealthPolicy::of(&args.health, fail_on) else { return Ok(2) };
    let name = unique_name();
    let Some(vm) = start(&name, &args.machine, args.cold, args.quiet).await? else {
        return Ok(130);
    };
    let outcome = health.judge(&vm, "run", in_guest(&vm, &args)).await;
    // The VM would be deleted when this process ends; doing it here means that the next command no longer sees it.
    if let Err(e) = vm.destroy().await {
        report::error(&e);
    }
    outcome
}

async fn in_guest(vm: &Vm, args: &Run) -> Outcome {
    // The home of a new guest has no programs, so `./NAME` means one of this host.
    let first = args.command.first().and_then(|word| word.to_str());
    if let Some(path) = first.filter(|word| word.starts_with("./") && Path::new(word).is_file())
        && args.process.workdir.is_none()
    {
        let mut absent = vm.command("sh");
        absent.args(["-c", r#"[ ! -e "$0" ] && mkdir -p "${0%/*}" && pwd"#, path]);
        let home = absent.output().await?;
        if home.status.success() {
            vm.copy_to(path, &format!("{}{}", home.stdout_text(), &path[1..])).await?;
        }
    }
    ssh::in_vm(vm, &args.process, &program(&args.command)).await
}

/// A single word is run as a shell command line, several are passed on unchanged, and none means a login shell.
pub(super) fn program(words: &[OsString]) -> Program<'_> {
    match words {
        [] => Program::LoginShell,
        [line] => Program::Line(line),
        words => Program::Words(words),
    }
}

/// Starts a VM that is deleted when this process ends. Returns `None` if the start is interrupted by a signal.
pub(super) async fn start(
    name: &str,
    machine: &Machine,
    cold: bool,
    quiet: bool,
) -> Result<Option<Vm>, Error> {
    // A golden machine would cost a kernel that runs once more time than its lean boot.
    let cold = cold || machine.additions.lean;
    let mut builder = machine.of(Vm::builder(name)).ephemeral(true).warm(!cold);
    let display = (!quiet).then(Display::new);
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
