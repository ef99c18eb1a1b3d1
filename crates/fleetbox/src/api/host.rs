//! [`Host`], the handle that selects where VMs run and are stored: a local state directory, or one or more remote
//! hosts.
//!
//! This file only creates the handle. The methods that find and list things on a host are in `inventory`.

use std::path::Path;

#[cfg(doc)]
use crate::ErrorKind;
use crate::base::error::Result;
use crate::engine::{Engine, HostPool};

/// A local or remote state directory, with its VMs, snapshots and images. Functions that do not take a host, such as
/// [`Vm::find`](crate::Vm::find), use [`Host::from_env`]. Handles are cheap to clone.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let host = fleetbox::Host::at("/scratch/fleetbox")?;
/// let vm = fleetbox::Vm::builder("web").host(&host).start().await?;
/// assert_eq!(host.find("web").await?.address(), vm.address());
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Host(pub(crate) HostPool);

impl Host {
    /// Returns the host specified by `FLEETBOX_HOST`. If that is unset, returns the local host, with `FLEETBOX_HOME` or
    /// `~/.fleetbox` as its state directory.
    pub fn from_env() -> Result<Self> {
        HostPool::from_env().map(Self)
    }

    /// Returns the local host with a custom state directory, which is created when the first VM starts.
    pub fn at(state_dir: impl AsRef<Path>) -> Result<Self> {
        Ok(Self(HostPool::of(&Engine::at(state_dir.as_ref())?)))
    }

    /// Connects to a remote host.
    ///
    /// The address has the same format as `FLEETBOX_HOST`: `ssh://[user@]host[:port]`, `k8s://[context/]namespace`, or
    /// `exec:` followed by a shell command that runs `fleetbox serve --stdio`. If you pass a comma-separated list, at
    /// least one host must respond.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSetting`] if the address is invalid.
    /// - [`ErrorKind::HostUnreachable`] if the host cannot be reached.
    /// - [`ErrorKind::ProtocolMismatch`] if the host runs an incompatible version of fleetbox.
    pub async fn connect(address: &str) -> Result<Self> {
        let pool = HostPool::parse(address)?;
        pool.connect().await?;
        Ok(Self(pool))
    }
}
