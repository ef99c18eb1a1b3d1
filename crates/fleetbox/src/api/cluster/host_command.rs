//! Prepares a host program to run inside a cluster's network namespace, where it can reach the members directly. The
//! program gets its own `/etc/hosts`, so that it can also resolve their names.

use std::ffi::OsStr;
use std::process::Command;

use super::Cluster;
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::Engine;
use crate::model::address::{self, DOMAIN};
use crate::model::machine::NetworkKind;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::sys::system::join::join_network;

/// The hint for hosts on which a program cannot enter the cluster's network.
const ALTERNATIVES: &str =
    "forward single ports with `fleetbox port` or `Vm::forward`, or run the client in a guest";

impl Cluster {
    /// Prepares a host program to run inside the cluster network, where it can reach members by [address](Vm::address)
    /// and name over TCP, UDP and ping. Use this for clients that connect to addresses advertised by the server, such
    /// as Kafka, Redis Cluster and etcd clients.
    ///
    /// The program runs with your uid, files and environment, but cannot reach the internet or the host's loopback
    /// interface. It can resolve the members that exist at the time of this call. It is killed when the cluster stops
    /// or this process exits, and its children are killed when it exits. To wait without blocking, convert the command
    /// with `tokio::process::Command::from`.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let mut client = cluster.host_command("redis-cli").await?;
    /// let output = client.args(["-c", "-h", "node-1", "get", "key"]).output()?;
    /// assert!(output.status.success());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] on macOS, on a remote host, and without user namespaces.
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    pub async fn host_command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        prepare(self.engine(), &self.inner.name, program.as_ref()).await
    }
}

impl Vm {
    /// [`Cluster::host_command`] for this VM's cluster.
    pub async fn host_command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        prepare(self.engine(), &self.record().cluster, program.as_ref()).await
    }
}

async fn prepare(engine: &Engine, cluster: &Name, program: &OsStr) -> Result<Command> {
    engine
        .require_local("run a local program in a cluster's network")
        .map_err(|e| e.hint(ALTERNATIVES))?;
    // Ask the *holder*, the process that runs the cluster's VMs and network, for its status. There is no holder unless
    // a member is running.
    let status =
        engine.client(cluster).find().await?.ok_or_else(|| Error::not_running(cluster.as_str()))?;
    let refusal =
        Error::new(ErrorKind::Unsupported, format!("cannot enter the network of {cluster}"));
    if status.network != NetworkKind::Kernel {
        let hint =
            format!("{ALTERNATIVES}. On Linux, `fleetbox doctor` shows how to allow namespaces");
        return Err(refusal
            .because("it uses the userspace switch instead of a network namespace")
            .hint(hint));
    }

    let members = engine.members(cluster.clone()).await?;
    // List the members first, so that they take precedence over the host's own entries.
    let mut hosts_file = members.iter().map(hosts_entries).collect::<String>().into_bytes();
    let host_entries =
        std::fs::read("/etc/hosts").map_err(|e| Error::io("read", "/etc/hosts".as_ref(), e))?;
    hosts_file.extend(host_entries);

    #[expect(clippy::disallowed_methods, reason = "the caller starts this program")]
    let mut command = Command::new(program);
    // The namespace is found through the holder's pid. That is unknown if the holder is outside this process's pid
    // namespace, as in another container. `join_network` rejects the 0, which leads to the hint below.
    let holder_pid = status.pid.unwrap_or_default();
    join_network(&mut command, holder_pid, hosts_file).map_err(|e| {
        refusal
            .source(e)
            .hint("run this as the user who started the cluster, in the same container")
    })?;
    Ok(command)
}

/// Returns a member's lines for `/etc/hosts`, with the same names that the cluster's DNS server resolves on the main
/// network.
fn hosts_entries(member: &VmRecord) -> String {
    let ipv4 = member.address;
    let ipv6 = address::in_ipv6(ipv4);
    let names = std::iter::once(&member.name).chain(&member.label).chain(&member.aliases);
    let lines: Vec<_> = names
        .map(|name| {
            format!("{ipv4} {name}.{DOMAIN} {name}\n{ipv6} {name}.ip6.{DOMAIN} {name}.ip6\n")
        })
        .collect();
    lines.concat()
}
