//! Owns the meaning of a host's address: the command that reaches its engine, and what can be done if there is none.

use tokio::process::Command;

use super::by_ssh::SshRoute;
use super::pod::PodRoute;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;

const HOSTS_MAX: usize = 256;

pub(super) enum HostRoute {
    Shell(String),
    Ssh(SshRoute),
    Pod(Box<PodRoute>),
}

impl HostRoute {
    /// The hosts of a list, each with a text that identifies it. A comma separates them if a scheme follows it.
    pub(super) fn all(list: &str) -> Result<Vec<(String, Self)>> {
        let marked = ["exec:", "ssh://", "k8s://"]
            .iter()
            .fold(list.replace(", ssh:", ",ssh:").replace(", k8s:", ",k8s:"), |list, scheme| {
                list.replace(&format!(",{scheme}"), &format!("\0{scheme}"))
            });
        let mut routes = Vec::new();
        for address in marked.split('\0').map(str::trim) {
            let parsed = match address.split_once(':').map(|(scheme, rest)| (scheme, rest, rest.strip_prefix("//"))) {
Some(("exec", line, _)) if !line.trim().is_empty() => Ok(vec![Self::Shell(line.to_owned())]),
Some(("ssh", _, Some(rest))) => SshRoute::parse(rest).map(|route| vec![Self::Ssh(route)]),
Some(("k8s", _, Some(rest))) => PodRoute::parse(rest).map(|pods| pods.into_iter().map(|pod| Self::Pod(pod.into())).collect()),
_ => Err("write ssh://[user@]host[:port], k8s://[context/]namespace, or exec: and a line of shell".to_owned()),
};
            let invalid = |hint| {
                Error::new(
                    ErrorKind::InvalidSetting,
                    format!("\"{address:.200}\" is not the address of a host"),
                )
                .hint(hint)
            };
            routes.extend(
                parsed.map_err(invalid)?.into_iter().map(|route| (address.to_owned(), route)),
            );
            if routes.len() > HOSTS_MAX {
                return Err(invalid(format!("a list has at most {HOSTS_MAX} hosts")));
            }
        }
        Ok(routes)
    }

    pub(super) fn command(&self) -> Command {
        match self {
            Self::Shell(line) => {
                let mut command = Command::new("/bin/sh");
                // Ctrl-C must not end the stream, over which the caller then cleans up.
                command.args(["-c", line]).process_group(0);
                command
            }
            Self::Ssh(route) => route.command(),
            Self::Pod(route) => route.command(),
        }
    }

    /// Provides the engine that a first connection has not found, or gives the error back.
    pub(super) async fn provide(&self, error: Error, progress: &ProgressSink) -> Result<()> {
        match self {
            Self::Ssh(route) => route.install(error, progress).await,
            Self::Pod(route) if error.kind() == ErrorKind::HostUnreachable => {
                route.start(progress).await
            }
            _ => Err(error),
        }
    }

    pub(super) fn pod(&self) -> Option<&PodRoute> {
        if let Self::Pod(pod) = self { Some(pod) } else { None }
    }
}
