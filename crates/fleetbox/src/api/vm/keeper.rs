//! The functions with which the CLI shares one SSH connection between its invocations, and runs commands over it.
//!
//! Each `fleetbox` command is a new process, which would have to log in again. A *keeper* is a background process that
//! keeps the connection open instead. `engine/keeper.rs` implements it, and these functions expose it through
//! `__private`.
//!
//! The holder, the process that runs the VM, cannot do this job: it has no SSH client, and may be on another host.

use super::Vm;
use crate::base::error::Result;
use crate::model::agent::Via;
use crate::ssh::attached::{self, LocalStreams};
use crate::ssh::{Child, Command};

/// Routes the handle's commands through the VM's keeper. If none is running, `keeper` is the command that starts one;
/// it must call [`keep_connection`]. With `None`, the existing keeper is abandoned, and later commands log in again.
pub fn share_connection(vm: &Vm, keeper: Option<tokio::process::Command>) -> Result<()> {
    match keeper {
        Some(keeper) => vm.engine().use_keeper(vm.record(), vm.session(), keeper),
        None => vm.engine().forget_keeper(vm.record()),
    }
}

/// Routes the handle's commands through the VM's keeper if one is already running. It never starts one.
pub fn reuse_connection(vm: &Vm) -> Result<()> {
    vm.engine().join_keeper(vm.record(), vm.session())
}

/// Returns whether the handle's commands use SSH or the guest agent, which runs commands without SSH.
pub fn via_of(vm: &Vm) -> Via {
    vm.session().via()
}

/// Runs this process as the VM's keeper, until it has been idle for a while or the VM stops.
pub async fn keep_connection(vm: &Vm) -> Result<()> {
    vm.engine().keep(vm.record(), vm.session()).await
}

/// Starts a guest command that stands in for a local process, with `streams` as its standard streams.
pub async fn spawn_attached(
    vm: &Vm,
    command: &mut Command,
    streams: LocalStreams,
) -> Result<Child> {
    if vm.has_capability(|can| can.guest) {
        attached::spawn(command, streams).await
    } else {
        // The fake backend runs commands on the host. It rewrites the paths of fixtures in a command's text, so it
        // needs that text without the changes that `attached::spawn` makes.
        command.spawn().await
    }
}
