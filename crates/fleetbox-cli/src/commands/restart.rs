//! `fleetbox restart` reboots running VMs and starts stopped ones, concurrently.

use fleetbox::__private::via_of;
use fleetbox::{Error, State, Via, Vm};

use super::for_each_vm;
use crate::Outcome;
use crate::args::existing::Restart;
use crate::harness::nested;
use crate::harness::protocol::PowerChange;
use crate::progress::ProgressDisplay;

pub(super) async fn run(args: Restart) -> Outcome {
    let display = ProgressDisplay::new();
    for_each_vm(&args.names, |vm| restart(vm, args.via, display.clone())).await
}

async fn restart(vm: Vm, via: Option<Via>, display: ProgressDisplay) -> Result<(), Error> {
    // `via` is how fleetbox reaches the guest: over SSH, or through the guest agent. That decides when it counts as
    // ready.
    let via = via.unwrap_or(via_of(&vm));
    let vm = vm.via(via);

    // Inside `fleetbox test`, that process owns the test's VMs, so ask it for the restart.
    if nested::is_test_vm(vm.name()) {
        return nested::change_power(vm, PowerChange::Restart(via)).await;
    }
    let progress = display.sink(vm.name());
    if vm.state().await? != State::Stopped {
        vm.on_progress(progress);
        return vm.reboot().await;
    }

    // A builder with the name of an existing VM boots that VM. As with `up`, it is detached, so that it keeps running
    // after `release` has given up this process's handle.
    let vm = Vm::builder(vm.name()).via(via).detached(true).on_progress(progress).start().await?;
    vm.release().await;
    Ok(())
}
