//! Gives access to a QEMU VM that does not depend on a working guest: input to its serial console, QEMU's gdb stub, and
//! memory dumps. Nothing here reads their output.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use super::qmp::Qmp;
use super::{args, migration};
use crate::base::error::{Error, ErrorKind, Result};
use crate::holder::backend::{NO_CONSOLE, vmm};
use crate::model::plan::BootPlan;

/// How long a write to the console may block if the guest does not read its input.
const CONSOLE_INPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// This process's side of the console input and the gdb stub.
pub(super) struct DebugAccess {
    console: tokio::sync::Mutex<UnixStream>,
    /// The address of the gdb stub, if the plan enables it.
    pub gdb: Option<SocketAddr>,
}

impl DebugAccess {
    /// Creates the sockets, and adds the descriptors that QEMU must inherit to `fds`.
    pub(super) fn open(plan: &BootPlan, fds: &mut Vec<(OwnedFd, RawFd)>) -> io::Result<Self> {
        // QEMU connects the serial console to its standard streams. Input comes from this socket, and output goes
        // straight to the console file.
        let (console, qemu_stdin) = UnixStream::pair()?;
        if plan.console != Path::new(NO_CONSOLE) {
            fds.push((qemu_stdin.into_std()?.into(), libc::STDIN_FILENO));
            fds.push(vmm::console_as_stdout(plan)?);
        }

        // QEMU's sandbox has no network, so this process creates the listener on QEMU's behalf.
        let mut gdb = None;
        if plan.hardware.gdb {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            gdb = Some(listener.local_addr()?);
            fds.push((listener.into(), args::GDB_FD));
        }
        Ok(Self { console: console.into(), gdb })
    }

    /// Sends bytes to the guest's serial console.
    pub(super) async fn type_in(&self, bytes: &[u8]) -> Result<()> {
        let write = async { self.console.lock().await.write_all(bytes).await };
        let Ok(written) = tokio::time::timeout(CONSOLE_INPUT_TIMEOUT, write).await else {
            let error =
                Error::new(ErrorKind::TimedOut, "the guest is not reading from its console");
            return Err(error.hint("check whether the guest is paused or hung"));
        };
        written
            .map_err(|e| Error::new(ErrorKind::NotRunning, "cannot write to the console").source(e))
    }
}

/// Writes the guest's memory and registers to the file, as an ELF core. QEMU pauses the guest meanwhile.
pub(super) async fn dump_memory(qmp: &Qmp, file: OwnedFd) -> io::Result<()> {
    // Subscribe before the dump starts, so that its completion is not missed. QEMU's sandbox cannot open the file by
    // name, so it gets the descriptor.
    let mut events = qmp.events();
    qmp.pass("getfd", &json!({ "fdname": "dump" }), file.as_fd()).await?;
    // With `paging`, QEMU would follow the guest's page tables, which may be damaged or hostile. With `detach`, the
    // command returns at once, and an event reports the result.
    let options = json!({ "protocol": "fd:dump", "paging": false, "detach": true });
    qmp.execute_with("dump-guest-memory", &options).await?;

    loop {
        let event = migration::next_event(&mut events).await?;
        if event.name == "DUMP_COMPLETED" {
            return match event.data["error"].as_str() {
                Some(message) => Err(io::Error::other(message)),
                None => Ok(()),
            };
        }
    }
}
