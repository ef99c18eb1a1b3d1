//! `fleetbox wait` waits until conditions, such as an active unit or an open port, hold in each of the named VMs.

use fleetbox::__private::new_error;
use fleetbox::wait::{self, Condition};
use fleetbox::{Error, ErrorKind, Progress, Result, Vm};

use crate::args::test::WaitArgs;
use crate::{Outcome, report};

pub(super) async fn run(args: WaitArgs) -> Outcome {
    let condition = build_condition(&args)?;
    let wait = |vm: Vm| {
        vm.on_progress(|event| {
            if let Progress::Note(note) = event {
                report::warning(&note);
            }
        });
        let waiting = vm.wait(condition.clone()).within(args.timeout);
        async move { waiting.await.map_err(with_timeout_hint) }
    };
    super::for_each_vm(&args.machines.names, wait).await
}

/// Replaces the hint of a timeout. The library's hint names a Rust method, which is of no use on the command line.
fn with_timeout_hint(error: Error) -> Error {
    if error.kind() != ErrorKind::TimedOut {
        return error;
    }
    let message = format!("{error}\n{}", error.detail_text().unwrap_or_default());
    new_error(
        error.kind(),
        message.trim_end().to_owned(),
        Some("if this host needs more time, raise --timeout"),
    )
}

/// Combines the conditions on the command line into one.
fn build_condition(args: &WaitArgs) -> Result<Condition> {
    let given = &args.conditions;
    let mut all: Vec<Condition> = Vec::new();
    all.extend(given.unit.iter().map(|name| wait::unit(name).active()));

    // Unlike `inactive`, `stopped` does not accept a unit that has never existed.
    let inactive = if args.strict { wait::Unit::stopped } else { wait::Unit::inactive };
    all.extend(given.inactive.iter().map(|name| inactive(wait::unit(name))));
    all.extend(given.port.iter().copied().map(wait::port));
    for target in &given.http {
        all.push(wait::http(target.port, &target.path).status(args.status).into());
    }
    all.extend(given.file.iter().map(wait::file));
    all.extend(given.socket.iter().map(wait::socket));
    all.extend(given.command.iter().map(|line| wait::command(line).succeeds()));
    for pattern in &given.journal {
        all.push(wait::journal(pattern)?);
    }
    for pattern in &given.console {
        all.push(wait::console(pattern)?);
    }
    if given.healthy {
        all.push(wait::healthy());
    }
    if given.boot_finished {
        all.push(wait::boot_finished());
    }
    Ok(match all.as_slice() {
        [only] => only.clone(),
        _ if args.any => wait::any(all),
        _ => wait::all(all),
    })
}
