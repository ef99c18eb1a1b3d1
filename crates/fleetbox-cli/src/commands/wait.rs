//! `wait`: waits until conditions hold in each of the named VMs.

use fleetbox::Result;
use fleetbox::wait::{self, Condition};

use crate::Outcome;
use crate::args::test::WaitArgs;

pub(super) async fn run(args: WaitArgs) -> Outcome {
    let condition = condition(&args)?;
    let wait = |vm: fleetbox::Vm| vm.wait(condition.clone()).within(args.timeout).into_future();
    super::each(&args.machines.names, wait).await
}

fn condition(args: &WaitArgs) -> Result<Condition> {
    let given = &args.conditions;
    let mut all: Vec<Condition> = Vec::new();
    all.extend(given.unit.iter().map(|name| wait::unit(name).active()));
    all.extend(given.inactive.iter().map(|name| wait::unit(name).inactive()));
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
    all.extend(given.boot_finished.then(wait::boot_finished));
    Ok(match all.as_slice() {
        [only] => only.clone(),
        _ if args.any => wait::any(all),
        _ => wait::all(all),
    })
}
