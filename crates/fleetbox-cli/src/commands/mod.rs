//! Implements the commands. [`run()`] passes a parsed command to the file of the same name.
//!
//! A command looks up its VMs, calls the library, prints the result, and returns an exit code. It returns an error only
//! if it cannot go on, and `main` then reports that. A command that acts on several VMs reports each failure itself,
//! and continues with the others. It exits with the highest code, so that no success hides a failure, and the order in
//! which the VMs finish does not matter. This file contains the functions for these common steps.
//!
//! Some files serve several commands:
//!
//! - `vm_options` applies the options of a new VM to the library's builder.
//! - `process` builds a guest command, and `ssh` connects it to this process's streams and signals.
//! - `run` and `runner` share `libraries` (a host program's shared libraries), `timeout` and `verdict` (the health
//!   check).
//! - `test` and `fault test` share `test_vms`.
//!
//! A command may be called from inside `fleetbox test`. `harness::nested` then translates the test's labels to VM
//! names, and hands some operations to the test's process, which holds the VMs.

mod cache;
mod console;
mod container;
mod cp;
mod crash;
mod disk;
mod doctor;
mod down;
mod fault;
mod health;
mod host_files;
mod image;
mod inspect;
mod libraries;
mod logs;
mod ls;
mod net;
mod net_run;
mod net_show;
mod port;
mod process;
mod prune;
mod restart;
mod resume;
mod rm;
mod run;
mod runner;
mod setup_inputs;
mod shell;
mod snapshot;
mod ssh;
mod ssh_config;
mod ssh_proxy;
mod test;
mod test_vms;
mod timeout;
mod up;
mod verdict;
mod version;
mod vm_options;
mod wait;
mod warm;

use std::future::Future;
use std::io::Write;

use fleetbox::{Error, ErrorKind, Unusable, UnusableKind, Vm};
use tokio::task::JoinSet;

use crate::args::Command;
use crate::harness::nested;
use crate::{Outcome, exit_code, report};

pub(crate) async fn run(command: Command) -> Outcome {
    // Remove the leftovers of killed processes before the command looks at the VMs. On a remote host, fleetbox's server
    // does that itself. A failure is only logged, because the command will then report what is wrong with the state
    // directory.
    if command.prunes_first()
        && !is_remote()
        && let Err(e) = fleetbox::prune().await
    {
        log::warn!("remove what killed processes left: {}", e.report());
    }

    match command {
        Command::Up(args) => up::run(*args).await,
        Command::Down(args) => down::run(args).await,
        Command::Restart(args) => restart::run(args).await,
        Command::Ls(args) => ls::run(args).await,
        Command::Inspect(args) => inspect::run(args).await,
        Command::Run(args) => run::run(*args).await,
        Command::Runner(args) => runner::run(*args).await,
        Command::Warm { only, include_ignored, options } => {
            warm::run(&only, include_ignored, &options).await
        }
        Command::Test(args) => test::run(*args).await,
        Command::Wait(args) => wait::run(*args).await,
        Command::Health(args) => health::run(args).await,
        Command::Guard { directory } => {
            crate::harness::guard::run(&directory).await?;
            Ok(0)
        }
        Command::NoteRun { began_unix_ns, reports } => {
            let began = std::time::UNIX_EPOCH + std::time::Duration::from_nanos(began_unix_ns);
            fleetbox::__private::note_test_run(began, &reports).map(|()| 0)
        }
        Command::Resume(args) => resume::run(args.names).await,
        Command::Ssh(args) => ssh::run(args).await,
        Command::Exec(args) => ssh::exec(args).await,
        Command::Container(command) => container::run(command).await,
        Command::Cp(args) => cp::run(args).await,
        Command::SshConfig(args) => ssh_config::run(args).await,
        Command::Logs(args) => logs::run(args).await,
        Command::Console(args) => console::run(&args.name).await,
        Command::Dump(args) => {
            nested::find_vm(&args.name)?.dump_memory(&args.file).await.map(|()| 0)
        }
        Command::Disk(command) => disk::run(command).await,
        Command::Port(args) => port::run(args).await,
        Command::Net(args) => net::run(args).await,
        Command::Fault(args) => fault::run(args).await,
        Command::Crash(command) => Box::pin(crash::run(command)).await,
        Command::Rm(args) => rm::run(args).await,
        Command::Prune(args) => prune::run(&args).await,
        Command::Snapshot(args) => snapshot::run(args.command).await,
        Command::Image(args) => image::run(args.command).await,
        Command::Cache(args) => cache::run(&args),
        Command::Doctor(args) => doctor::run(&args).await,
        Command::Serve { until_idle: Some(idle), .. } => {
            fleetbox::__private::until_idle(idle).await.map(|()| 0)
        }
        Command::Serve { .. } => fleetbox::__private::serve_stdio().await.map(|()| 0),
        Command::Version(args) => version::run(&args),
        Command::Completion { shell } => shell::completion(shell),
        Command::Man { directory } => shell::man(&directory),
        Command::Keeper { name } => {
            fleetbox::__private::keep_connection(&Vm::find(&name)?).await.map(|()| 0)
        }
        Command::Proxy { name, port } => ssh_proxy::run(&name, port).await,
    }
}

/// The value of `FLEETBOX_HOST`, which is empty if the VMs run on this host.
pub(crate) fn remote_host() -> String {
    std::env::var(fleetbox::__private::HOST).unwrap_or_default()
}

pub(crate) fn is_remote() -> bool {
    !remote_host().is_empty()
}

/// The VMs that a list of VM and cluster names refers to, in order and without duplicates.
#[derive(Default)]
struct Selection {
    vms: Vec<Vm>,
    /// VMs that are stored but cannot be used, for example because their record is unreadable. They have no [`Vm`]
    /// handle, but can still be listed and removed.
    unusable: Vec<Unusable>,
}

impl Selection {
    /// Looks up the names. With `ignore_missing`, a name that does not exist is skipped instead of being an error.
    fn resolve(names: &[String], ignore_missing: bool) -> Result<Self, Error> {
        let mut selection = Self::default();
        let mut all_unusable = list_unusable(&[UnusableKind::Vm])?;
        for name in names {
            let name = &nested::resolve(name);

            // `fleetbox::resolve` cannot return unusable VMs, so select them here by the same rule: a name refers to a
            // cluster only if no VM has that name.
            let is_cluster = Vm::find(name).is_err_and(|e| e.kind() == ErrorKind::NotFound);
            let is_selected = |vm: &Unusable| {
                vm.name == *name || (is_cluster && vm.cluster.as_ref() == Some(name))
            };
            selection.unusable.extend(all_unusable.extract_if(.., |vm| is_selected(vm)));

            let vms = match fleetbox::resolve(name) {
                Ok(vms) => vms,
                Err(e) if ignore_missing && e.kind() == ErrorKind::NotFound => continue,
                // The error is about an unusable VM that has been selected. The caller decides what to do about it.
                Err(e) if selection.unusable.iter().any(|vm| e.vm_name() == Some(&vm.name)) => {
                    continue;
                }
                Err(e) => return Err(e),
            };
            for vm in vms {
                if selection.vms.iter().all(|known| known.name() != vm.name()) {
                    selection.vms.push(vm);
                }
            }
        }
        Ok(selection)
    }

    fn names(&self) -> Vec<&str> {
        let usable = self.vms.iter().map(Vm::name);
        let unusable = self.unusable.iter().map(|vm| vm.name.as_str());
        usable.chain(unusable).collect()
    }
}

/// The names of all VMs, for `--all`. Fails if a host does not answer, because its VMs would be missed.
async fn all_names() -> Result<Vec<String>, Error> {
    warn_about_go_vms();
    let mut names = Vec::new();
    for entry in fleetbox::list().await? {
        match entry {
            Ok(vm) => names.push(vm.name),
            // An error that names a VM stands for an unusable VM, which `--all` includes.
            Err(error) => match error.vm_name() {
                Some(name) => names.push(name.to_owned()),
                None => return Err(error),
            },
        }
    }
    Ok(names)
}

/// The earlier Go implementation uses the same state directory, but its VMs are neither listed nor changed.
fn warn_about_go_vms() {
    if !is_remote()
        && let Ok(names) = fleetbox::__private::go_vms()
        && let Some(first) = names.first()
    {
        report::warning(&format!(
            "ignoring VMs created by the Go fleetbox: {}; `fleetbox inspect {first}` shows how to migrate one",
            names.join(", ")
        ));
    }
}

/// Looks up VM and cluster names. Fails if any of the VMs is unusable.
fn resolve_all(names: &[String]) -> Result<Vec<Vm>, Error> {
    let Selection { vms, unusable } = Selection::resolve(names, false)?;
    match unusable.into_iter().next() {
        Some(vm) => Err(vm.error),
        None => Ok(vms),
    }
}

/// Lists the items of these kinds that are stored but cannot be used.
fn list_unusable(kinds: &[UnusableKind]) -> Result<Vec<Unusable>, Error> {
    let mut items = fleetbox::unusable()?;
    items.retain(|item| kinds.contains(&item.kind));
    Ok(items)
}

/// Drops the errors for hosts that did not answer from a listing. The user has already been warned about those.
fn without_unreachable_hosts<T>(mut listing: Vec<Result<T, Error>>) -> Vec<Result<T, Error>> {
    let is_missing_host = |error: &Error| {
        error.vm_name().is_none()
            && matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::ProtocolMismatch)
    };
    listing.retain(|entry| !entry.as_ref().is_err_and(is_missing_host));
    listing
}

/// Reports each error, and returns the highest exit code, or 0 if there are no errors.
fn report_errors<'a>(errors: impl IntoIterator<Item = &'a Error>) -> u8 {
    let mut worst = 0;
    for error in errors {
        report::error(error);
        worst = worst.max(exit_code::for_error(error));
    }
    worst
}

/// Runs `action` on all the named VMs concurrently. Reports each failure, and returns the highest exit code.
async fn for_each_vm<F>(names: &[String], action: impl Fn(Vm) -> F) -> Outcome
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    let Selection { vms, unusable } = Selection::resolve(names, false)?;
    for vm in vms {
        tasks.spawn(action(vm));
    }

    let mut worst = report_errors(unusable.iter().map(|vm| &vm.error));
    while let Some(joined) = tasks.join_next().await {
        match joined {
            Ok(Ok(())) => {}
            Ok(Err(error)) => worst = worst.max(report_errors([&error])),
            // The task has panicked.
            Err(_) => worst = exit_code::INTERNAL,
        }
    }
    Ok(worst)
}

/// Flushes standard output, and turns the result of writing to it into an exit code. A closed pipe, as in
/// `fleetbox ls | head`, is not a failure.
#[must_use]
pub(crate) fn finish_output(written: std::io::Result<()>) -> u8 {
    match written.and_then(|()| std::io::stdout().flush()) {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => {
            report::failed_with_cause("cannot write to standard output", &e);
            exit_code::FAILED
        }
        _ => 0,
    }
}
