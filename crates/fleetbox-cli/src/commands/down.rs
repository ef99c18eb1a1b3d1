//! `fleetbox down` stops VMs concurrently, and keeps their disks.

use super::for_each_vm;
use crate::Outcome;
use crate::args::existing::Down;
use crate::harness::nested;
use crate::harness::protocol::PowerChange;

pub(super) async fn run(args: Down) -> Outcome {
    let names = if args.all { super::all_names().await? } else { args.names };
    // A VM of the enclosing `fleetbox test` is stopped by that process, which saves the guest's logs first.
    for_each_vm(&names, |vm| nested::change_power(vm, PowerChange::Stop { grace: args.grace }))
        .await
}
