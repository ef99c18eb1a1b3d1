//! Owns `port`: forwards an address of the host to a port of a VM. The holder relays the connections, so the address
//! works for as long as the VM runs.

use std::io::Write;

use super::finish_output;
use crate::Outcome;
use crate::args::existing::Port;
use crate::harness::nested::{self, find_vm};
use crate::harness::protocol::NestedAction;

pub(super) async fn run(args: Port) -> Outcome {
    let vm = find_vm(&args.name)?;
    if args.publish.is_none() && nested::is_test_vm(vm.name()) {
        // A forward to a remote host lasts as long as the process that opened it, so the test opens it.
        let forward = NestedAction::Forward { port: args.port, listen: args.listen };
        let address: std::net::SocketAddr = nested::ask(&vm, forward).await?;
        return Ok(finish_output(writeln!(std::io::stdout(), "{address}")));
    }
    let address = match args.publish {
        Some(listen) => vm.publish(args.port, listen).await?,
        None => vm.forward_at(args.port, args.listen).await?,
    };
    let code = finish_output(writeln!(std::io::stdout(), "{address}"));
    if !super::remote_host().is_empty() {
        crate::report::warning(
            "the VM is on a remote host, so the address works only while this command runs",
        );
        while vm.state().await? != fleetbox::State::Stopped {
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        }
    }
    Ok(code)
}
