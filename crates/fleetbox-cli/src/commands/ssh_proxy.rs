//! The hidden `fleetbox proxy` command, which connects an SSH client to a port of a VM.
//!
//! The output of `fleetbox ssh-config` names it as the `ProxyCommand`. If the client supports `ProxyUseFdpass` (see
//! `ssh_config(5)`), it gets the connected socket itself, and this process exits. Otherwise, this process stays to copy
//! the data in both directions.
//!
//! The client cannot simply connect to the VM's address. Every cluster uses the same subnet, so the host has no route
//! to it.

use std::io;

use fleetbox::__private::ignores_hang_up;
use rustix::io::Errno;
use tokio::signal::unix::{SignalKind, signal};

use super::ssh::pump;
use crate::harness::nested::find_vm;
use crate::{Outcome, exit_code, report};

pub(super) async fn run(name: &str, port: u16) -> Outcome {
    // Under nohup, SIGHUP must stay ignored.
    if ignores_hang_up() {
        return connect(name, port).await;
    }

    // OpenSSH ends its proxy with SIGHUP. Exit normally then: if the signal killed this process, fleetbox's server on a
    // remote host would wait for it to reconnect.
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = hang_up.recv() => Ok(0),
        outcome = connect(name, port) => outcome,
    }
}

async fn connect(name: &str, port: u16) -> Outcome {
    let mut stream = find_vm(name)?.connect(port).await?;

    // A connection through a remote host ends with this process, so it cannot be passed on.
    if !super::is_remote() {
        match fleetbox::pass_connection(io::stdout(), &stream) {
            Ok(()) => return Ok(0),
            // Standard output is a pipe, so the client expects the data there.
            Err(e) if e.raw_os_error() == Some(Errno::NOTSOCK.raw_os_error()) => {}
            Err(e) => {
                report::failed_with_cause("cannot pass the connection to the SSH client", &e);
                return Ok(exit_code::FAILED);
            }
        }
    }

    // Only the guest ends the conversation. It may still have something to send after our input has ended, or after it
    // has stopped reading. So the sending half never finishes, even on an error.
    let (from_guest, to_guest) = stream.split();
    let sending = async {
        drop(pump(tokio::io::stdin(), to_guest, false).await);
        std::future::pending().await
    };
    let copied = tokio::select! {
        // `true` flushes each chunk at once, so that the client never waits for buffered data.
        received = pump(from_guest, tokio::io::stdout(), true) => received,
        never = sending => never,
    };
    match copied {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
            report::failed_with_cause("lost the connection to the VM", &e);
            Ok(exit_code::FAILED)
        }
        _ => Ok(0),
    }
}
