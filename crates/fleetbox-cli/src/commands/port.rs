//! `fleetbox port` forwards a host address to a port of a VM, and prints that address. `--listen` only accepts a
//! loopback address, whereas `--publish` accepts any.
//!
//! For a local VM, the holder (the background process that runs a cluster's VMs and network) relays the connections, so
//! the address keeps working after this command has exited. For a VM on a remote host, the process that opened the
//! forward relays them, and must stay.

use std::io::Write;

use super::finish_output;
use crate::args::existing::Port;
use crate::harness::nested::{self, find_vm};
use crate::harness::protocol::NestedAction;
use crate::{Outcome, report, waits};

pub(super) async fn run(args: Port) -> Outcome {
    let vm = find_vm(&args.name)?;
    if args.publish.is_none() && nested::is_test_vm(vm.name()) {
        // This command runs inside `fleetbox test`. Let that process open the forward, so that it lasts for the whole
        // test even on a remote host. It only opens loopback forwards, so `--publish` is handled below.
        let forward = NestedAction::Forward { port: args.port, listen: args.listen };
        let address: std::net::SocketAddr = nested::ask(&vm, forward).await?;
        return Ok(finish_output(writeln!(std::io::stdout(), "{address}")));
    }
    let address = match args.publish {
        Some(listen) => vm.publish(args.port, listen).await?,
        None => vm.forward_at(args.port, args.listen).await?,
    };
    let code = finish_output(writeln!(std::io::stdout(), "{address}"));
    if super::is_remote() {
        report::warning(
            "the VM is on a remote host, so the address works only while this command runs",
        );
        while vm.state().await? != fleetbox::State::Stopped {
            tokio::time::sleep(waits::REMOTE_VM_POLL).await;
        }
    }
    Ok(code)
}
