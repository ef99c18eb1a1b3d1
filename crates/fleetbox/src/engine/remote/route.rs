//! The ways to reach an engine.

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
    /// The transport's command. After a stall it must not share a connection with the previous transport.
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
