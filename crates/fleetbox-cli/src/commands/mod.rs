//! Owns the dispatch from a parsed command to the module that runs it, and what several commands share.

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
mod image;
mod inspect;
mod libraries;
mod logs;
mod ls;
mod vm_options;
mod net;
mod net_run;
mod port;
mod process;
mod prune;
mod restart;
mod resume;
mod rm;
mod run;
mod runner;
mod timeout;
mod host_files;
mod setup_inputs;
mod shell;
mod snapshot;
mod ssh;
mod test;
mod test_vms;
mod up;
mod verdict;
mod wait;
mod warm;

use std::future::Future;
use std::io::Write;

use clap::CommandFactory;
use fleetbox::__private::{BUILD, ENGINE_PROTOCOL, IMAGE_TAG};
use fleetbox::{Error, ErrorKind, Unusable, UnusableKind, Vm};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::args::existing::Names;
use crate::args::{Args, Command, CompletionShell, Format, Output};
use crate::harness::nested;
use crate::{Outcome, render, report};

pub(crate) async fn run(command: Command) -> Outcome {
    // An engine on another host does this itself.
    if command.prunes_first() && remote_host().is_empty() {
        // What killed processes left is gone before any command looks at the VMs. If that fails, the command
        // reports what is wrong with the state directory.
        if let Err(e) = fleetbox::prune().await {
            log::warn!("remove what killed processes left: {}", e.report());
        }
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
            Ok(crate::harness::guard::run(&directory).await.map(|()| 0)?)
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
        Command::SshConfig(args) => ssh_config(args).await,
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
        Command::Version(args) => version(&args),
        Command::Completion { shell } => shell::completion(shell),
        Command::Man { directory } => shell::man(&directory),
        Command::Keeper { name } => {
            fleetbox::__private::keep_connection(&Vm::find(&name)?).await.map(|()| 0)
        }
        Command::Proxy { name, port } => ssh::proxy(&name, port).await,
    }
}

/// The address of the other host; empty for this one.
pub(crate) fn remote_host() -> String {
    std::env::var(fleetbox::__private::HOST).unwrap_or_default()
}

/// The VMs that names of VMs and clusters stand for, in order and without duplicates.
#[derive(Default)]
struct Selection {
    vms: Vec<Vm>,
    unusable: Vec<Unusable>,
}

impl Selection {
    /// With `lenient`, a name that stands for nothing is no error.
    fn resolve(names: &[String], lenient: bool) -> Result<Self, Error> {
        let (mut chosen, mut unusable) = (Self::default(), list_unusable(&[UnusableKind::Vm])?);
        for name in names {
            let name = &nested::resolve(name);
            let is_vm = !Vm::find(name).is_err_and(|e| e.kind() == ErrorKind::NotFound);
            let is_named =
                |vm: &Unusable| vm.name == *name || !is_vm && vm.cluster.as_ref() == Some(name);
            chosen.unusable.extend(unusable.extract_if(.., |vm| is_named(vm)));
            let vms = match fleetbox::resolve(name) {
                Err(e) if lenient && e.kind() == ErrorKind::NotFound => continue,
                Err(e) if chosen.unusable.iter().any(|vm| e.vm_name() == Some(&vm.name)) => {
                    continue;
                }
                vms => vms?,
            };
            for vm in vms {
                if chosen.vms.iter().all(|known| known.name() != vm.name()) {
                    chosen.vms.push(vm);
                }
            }
        }
        Ok(chosen)
    }

    fn names(&self) -> Vec<&str> {
        self.vms
            .iter()
            .map(Vm::name)
            .chain(self.unusable.iter().map(|vm| vm.name.as_str()))
            .collect()
    }
}

/// The names for `--all`. Fails if a host does not answer, because its VMs would be missed.
async fn all_names() -> Result<Vec<String>, Error> {
    warn_about_go_vms();
    let name = |listed: Result<fleetbox::VmInfo, Error>| match listed {
        Ok(vm) => Ok(vm.name),
        Err(error) => error.vm_name().map(str::to_owned).ok_or(error),
    };
    fleetbox::list().await?.into_iter().map(name).collect()
}

fn warn_about_go_vms() {
    if remote_host().is_empty()
        && let Ok(names) = fleetbox::__private::go_vms()
        && let Some(first) = names.first()
    {
        report::warning(&format!(
            "ignoring VMs created by the Go fleetbox: {}; `fleetbox inspect {first}` shows how to migrate one",
            names.join(", ")
        ));
    }
}

/// The VMs that the names stand for. One that is unusable is the error.
fn resolve_all(names: &[String]) -> Result<Vec<Vm>, Error> {
    let Selection { vms, unusable } = Selection::resolve(names, false)?;
    unusable.into_iter().next().map_or(Ok(vms), |vm| Err(vm.error))
}

/// What is stored, of those kinds, but cannot be used.
fn list_unusable(kinds: &[UnusableKind]) -> Result<Vec<Unusable>, Error> {
    Ok(fleetbox::unusable()?.into_iter().filter(|found| kinds.contains(&found.kind)).collect())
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

/// Reports each error, and returns the highest exit code.
fn report_errors<'a>(errors: impl IntoIterator<Item = &'a Error>) -> u8 {
    errors.into_iter().inspect(|error| report::error(error)).map(crate::code_of).max().unwrap_or(0)
}

/// Runs `act` on all VMs at once. Reports each failure and returns the highest exit code.
async fn for_each_vm<F>(names: &[String], act: impl Fn(Vm) -> F) -> Outcome
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let mut acts = JoinSet::new();
    let Selection { vms, unusable } = Selection::resolve(names, false)?;
    for vm in vms {
        acts.spawn(act(vm));
    }
    let mut worst = report_errors(unusable.iter().map(|vm| &vm.error));
    while let Some(joined) = acts.join_next().await {
        match joined {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                report::error(&error);
                worst = worst.max(crate::code_of(&error));
            }
            Err(_) => worst = 70,
        }
    }
    Ok(worst)
}

/// The exit code of writing to standard output. A closed pipe, as `head` leaves behind, is not a failure.
#[must_use]
pub(crate) fn finish_output(written: std::io::Result<()>) -> u8 {
    match written.and_then(|()| std::io::stdout().flush()) {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => {
            report::failed_with_cause("cannot write to standard output", &e);
            1
        }
        _ => 0,
    }
}

async fn ssh_config(args: Names) -> Outcome {
    let mut worst = 0;
    let vms = if args.names.is_empty() {
        let mut vms = Vec::new();
        for info in without_unreachable_hosts(fleetbox::list().await?) {
            match info {
                Ok(info) => vms.push(Vm::find(&info.name)?),
                Err(error) => worst = worst.max(report_errors([&error])),
            }
        }
        vms
    } else {
        resolve_all(&args.names)?
    };
    if vms.is_empty() && worst == 0 {
        report::note("no VMs; `fleetbox up NAME` creates one");
    }
    let own = std::env::current_exe().unwrap_or_else(|_| "fleetbox".into());
    let mut text = String::new();
    for vm in &vms {
        text.push_str(&vm.ssh_config(&own)?);
    }
    Ok(worst.max(finish_output(std::io::stdout().write_all(text.as_bytes()))))
}

#[derive(Serialize)]
struct VersionReport {
    version: &'static str,
    protocol: u32,
    engine_protocol: u32,
    build: &'static str,
    image_tag: &'static str,
    commit: Option<&'static str>,
}

fn version(args: &Output) -> Outcome {
    let version = VersionReport {
        version: env!("CARGO_PKG_VERSION"),
        protocol: fleetbox::PROTOCOL,
        engine_protocol: ENGINE_PROTOCOL,
        build: BUILD,
        image_tag: IMAGE_TAG,
        commit: Some(env!("SOURCE_COMMIT")).filter(|commit| !commit.is_empty()),
    };
    let origin = version.commit.map_or_default(|commit| format!(" from commit {commit}"));
    Ok(finish_output(match args.output {
        Format::Text => writeln!(
            std::io::stdout(),
            "fleetbox {} (engine protocol {ENGINE_PROTOCOL}, build {BUILD}){origin}",
            version.version
        ),
        Format::Json => render::json(&version),
    }))
}
