//! Owns the calls by which the command `fleetbox` keeps its connections.

use super::Vm;
use crate::base::error::Result;

/// Makes the handle's commands use the kept connection. `keeper` is a process that calls [`keep_connection`]; without one
/// the kept connection is given up.
pub fn share_connection(vm: &Vm, keeper: Option<tokio::process::Command>) -> Result<()> {
    match keeper {
        Some(keeper) => vm.engine().use_keeper(vm.record(), vm.session(), keeper),
        None => vm.engine().forget_keeper(vm.record()),
    }
}

/// Keeps the machine's connection for other processes.
pub async fn keep_connection(vm: &Vm) -> Result<()> {
    vm.engine().keep(vm.record(), vm.session()).await
}
