//! An engine in another process: [`RemoteEngine`] is the caller's side, and `serve` is the host's.
//!
//! The layers, from the bottom:
//!
//! 1. A `transport` is a child process with two pipes. The `route` provides its command: `ssh`, kubectl (`pod`) or a
//!    shell line.
//! 2. Each side sends a line of `greeting`.
//! 3. `resume` turns a series of transports into one byte stream. `dial` replaces a transport that is lost.
//! 4. The `link` speaks HTTP/2 over it. Each `stream` is one operation, one connection to a holder (`relay`), one
//!    `login` or command, one socket (`ports`), or one `blob`.
//!
//! To run an operation, a [`RemoteEngine`] first uploads any files that it names (`send`), and then opens a stream on
//! its `link`. On the host, `stdio` is the process `fleetbox serve`. It passes the byte stream to `serve`, which runs
//! the operation on a local engine and writes the progress events and the answer back.
//!
//! A transport's process handles the login and the encryption, so a user's build needs no client library for it.
//!
//! A *holder* is the process that runs one cluster's VMs, and a *blob* is an uploaded file.

pub(super) mod activity;
pub(super) mod address;
pub(super) mod blob;
pub(crate) mod caller;
mod dial;
pub(crate) mod greeting;
pub(super) mod link;
pub(super) mod login;
pub(super) mod pod;
pub(super) mod ports;
mod pump;
pub(super) mod relay;
mod resume;
pub(super) mod route;
pub(super) mod send;
mod serve;
mod ssh;
pub(crate) mod stdio;
mod stream;
mod terminal;
pub(super) mod transport;

#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;

use self::link::HostLink;
use self::route::HostRoute;
use super::answer::Leased;
use super::calls::EngineCall;
use super::keys;
use super::ssh_config::ssh_config;
use crate::base::codec::garbled;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Listeners;
use crate::base::text::hex;
use crate::model::record::VmRecord;
use crate::model::request::MemoryClaim;
use crate::model::spec::Name;
use crate::ssh::keys::{KeyKind, KeyPair};
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};

/// Forwards operations to one host. The first one connects. Its replies are untrusted.
#[derive(Clone)]
pub(crate) struct RemoteEngine {
    pub(super) link: Arc<HostLink>,
    pub(super) listeners: Listeners,
    /// Memory that a host pool has reserved on this host. The first start takes the claim over.
    pub(super) claim: Arc<Mutex<Option<MemoryClaim>>>,
}

impl RemoteEngine {
    pub(super) fn new(address: &str, route: HostRoute) -> Self {
        Self {
            link: HostLink::shared(address, route),
            listeners: Listeners::default(),
            claim: Arc::default(),
        }
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, call: EngineCall) -> Result<T> {
        Ok(self.link.call(&call, &self.listeners).await?.value)
    }

    /// The host keeps its locks for as long as the call's stream is open, so that stream becomes the lease.
    pub(super) async fn call_leased<T: DeserializeOwned>(
        &self,
        call: EngineCall,
    ) -> Result<Leased<T>> {
        let Leased { value: answer, lease } = self.link.call(&call, &self.listeners).await?;
        // The answer's own lease is not serialized, so it arrives empty and is replaced.
        Ok(Leased { lease, ..answer })
    }

    /// Stores the host's keys where the local OpenSSH client can read them, and returns the VM's entry.
    pub(super) fn ssh_config(
        &self,
        record: &VmRecord,
        key: &KeyPair,
        fleetbox: &Path,
    ) -> Result<String> {
        // The user name and the host key come from the remote host, which must not be able to add lines to the SSH
        // config or to `known_hosts`. A valid `Name` contains no white space.
        Name::new(&record.user)?;
        if record.host_key.trim_end().contains('\n') {
            return Err(garbled(format!("the host {} sent an invalid host key", self.link)));
        }
        let paths = Paths::from_env()?.open()?;

        // Each host has its own login key of each type.
        let key_id = self.link.to_string() + KeyKind::of(&record.host_key).name();
        let identity = paths.key(&hex(&Sha256::digest(key_id)[..8]));
        // Each VM has its own host key, so it gets its own file, named after the login key and the VM.
        let known_hosts = identity.with_extension(record.name.as_str());
        let pinned = keys::known_hosts_line(&[record.name.as_str()], &record.host_key);
        make_private_dir(&paths.keys())?;
        write_atomic(&identity, key.private_openssh().as_bytes())?;
        write_atomic(&known_hosts, pinned.as_bytes())?;
        Ok(ssh_config(
            record,
            [&identity, &known_hosts, fleetbox],
            (env::HOST, self.link.address.as_ref()),
        ))
    }
}

/// The error for an action that does not work on a remote host.
pub(super) fn only_local(action: &str, host: &impl fmt::Display) -> Error {
    Error::new(ErrorKind::Unsupported, format!("cannot {action} on the host {host}"))
        .hint("run this directly on that host, or unset FLEETBOX_HOST")
}
