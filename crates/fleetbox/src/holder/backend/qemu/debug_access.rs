//! Owns the ways into a QEMU machine that need no working guest: the console's input, the stub for gdb, and dumps of
//! memory. It must not read what comes out of them.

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

/// How long input may wait for room, if the guest does not read its console.
const CONSOLE_INPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// The holder's ends of the ways in.
pub(super) struct DebugAccess {
    console: tokio::sync::Mutex<UnixStream>,
    pub gdb: Option<SocketAddr>,
}

impl DebugAccess {
    /// Opens the ways, and adds the VMM's ends to `fds`.
    pub(super) fn open(plan: &BootPlan, fds: &mut Vec<(OwnedFd, RawFd)>) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        if plan.console != Path::new(NO_CONSOLE) {
            fds.extend([
                (theirs.into_std()?.into(), libc::STDIN_FILENO),
                vmm::console_as_stdout(plan)?,
            ]);
        }
        let listener =
            plan.hardware.gdb.then(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).transpose()?;
        let gdb = listener.as_ref().map(TcpListener::local_addr).transpose()?;
        fds.extend(listener.map(|listener| (listener.into(), args::GDB_FD)));
        Ok(Self { console: ours.into(), gdb })
    }

    pub(super) async fn type_in(&self, bytes: &[u8]) -> Result<()> {
        let writing = async { self.console.lock().await.write_all(bytes).await };
        let written = tokio::time::timeout(CONSOLE_INPUT_TIMEOUT, writing).await.map_err(|_| {
            Error::new(ErrorKind::TimedOut, "the guest is not reading from its console")
                .hint("check whether the guest is paused or hung")
        })?;
        written
            .map_err(|e| Error::new(ErrorKind::NotRunning, "cannot write to the console").source(e))
    }
}

/// Writes the dump. The guest stands still meanwhile.
pub(super) async fn dump_memory(qmp: &Qmp, file: OwnedFd) -> io::Result<()> {
    let mut events = qmp.events();
    qmp.pass("getfd", &json!({ "fdname": "dump" }), file.as_fd()).await?;
    // With `paging` QEMU would follow the guest's page tables, which may be damaged or hostile.
    let how = json!({ "protocol": "fd:dump", "paging": false, "detach": true });
    qmp.execute_with("dump-guest-memory", &how).await?;
    loop {
        let event = migration::next_event(&mut events).await?;
        if event.name == "DUMP_COMPLETED" {
            return event.data["error"].as_str().map_or(Ok(()), |why| Err(io::Error::other(why)));
        }
    }
}
