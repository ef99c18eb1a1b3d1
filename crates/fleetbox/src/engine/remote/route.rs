//! The ways to reach the engine (`fleetbox serve`) on a remote host: a shell command, ssh, or kubectl.

use tokio::process::Command;

use super::greeting;
use super::pod::PodRoute;
use super::ssh::SshRoute;
use crate::base::error::Result;

pub(in crate::engine) enum HostRoute {
    Shell(String),
    Ssh(SshRoute),
    Pod(PodRoute),
}

impl HostRoute {
    /// The command whose standard input and output lead to the engine. `after_stall` means that the previous command
    /// went silent, so the new one must not share its connection.
    pub(super) async fn command(&self, after_stall: bool) -> Result<Command> {
        match self {
            Self::Shell(line) => {
                let mut command = Command::new("/bin/sh");
                command.args(["-c", line]);
                Ok(command)
            }
            Self::Ssh(route) => route.command(after_stall).await,
            Self::Pod(route) => Ok(route.command()),
        }
    }

    /// The first line to send, which names the protocol and the *build*, a digest of fleetbox's source. An engine only
    /// accepts the current greeting of its own build. Every build also answers the fixed greeting of an earlier
    /// release, which is enough to list and remove the VMs in another build's pod.
    pub(super) fn greeting(&self) -> &'static str {
        match self {
            Self::Pod(pod) if pod.is_other_build => greeting::RELEASED,
            _ => greeting::CURRENT,
        }
    }

    pub(in crate::engine) fn pod(&self) -> Option<&PodRoute> {
        if let Self::Pod(pod) = self { Some(pod) } else { None }
    }
}
