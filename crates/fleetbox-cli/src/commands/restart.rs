//! Owns `restart`: reboots running VMs and starts stopped ones, all at once.

use fleetbox::{Error, State, Vm};

use super::each;
use crate::Outcome;
use crate::args::existing::Restart;
use crate::harness::nested;
use crate::harness::protocol::PowerChange;
use crate::progress::Display;

pub(super) async fn run(args: Restart) -> Outcome {
    let display = Display::new();
    each(&args.names, |vm| restart(vm, display.clone())).await
}

async fn restart(vm: Vm, display: Display) -> Result<(), Error> {
    if nested::is_test_vm(vm.name()) {
        return nested::change_power(vm, PowerChange::Restart).await;
    }
    let progress = display.sink(vm.name());
    if vm.state().await? != State::Stopped {
        vm.on_progress(progress);
        return vm.reboot().await;
    }
    let vm = Vm::builder(vm.name()).detached(true).on_progress(progress).start().await?;
    vm.release().await;
    Ok(())
}
