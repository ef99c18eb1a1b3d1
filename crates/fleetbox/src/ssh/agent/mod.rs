//! Runs commands through the guest agent, which needs none of the guest's network, sshd, accounts or sudo.
//!
//! Each command gets a TCP connection of its own over the control channel, a hidden NIC that only the host can reach.
//! `running` decides from the request's [`AgentUse`] whether to try the agent, `dial` connects and waits for the
//! greeting, and `command` exchanges the frames of `wire` until the command has exited. The guest's side is in
//! `guest/agent/`.
//!
//! The channel is a NIC because every VMM can save and restore one, and TCP provides flow control and simply resets its
//! connections after a restore. virtio-serial is a single byte stream that would need multiplexing, and QEMU's vsock
//! addresses are host-wide, so copies of one VM would collide.

mod command;
mod dial;
pub(crate) mod wire;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

pub(super) use self::command::{run, script_output};
pub(super) use self::dial::{AgentPresence, dial, dial_for};
use super::channel::answer_within;
use super::{Command, Session};
use crate::base::error::Result;
use crate::guest;
use crate::model::agent::{AgentState, Via};

const BOOT_ID_BYTES_MAX: u64 = 4096;
const BOOT_ID_TIMEOUT: Duration = Duration::from_secs(20);

/// Opens a connection to a guest's agent.
pub(crate) type AgentDial = Arc<dyn Fn() -> BoxFuture<'static, Result<TcpStream>> + Send + Sync>;

/// The agent of a guest on this host.
#[derive(Clone)]
pub(crate) struct AgentTarget {
    pub state: AgentState,
    /// The guest's address in its cluster, which the agent looks for when it explains why SSH fails.
    pub guest_address: Ipv4Addr,
    pub dial: AgentDial,
}

/// What the agent does for a command.
#[derive(Serialize, Deserialize)]
pub(super) enum AgentUse {
    /// The agent must run the command. If it does not answer, the command fails.
    Required(AgentCommand),
    /// The agent runs the command if it answers. Otherwise the command goes over SSH.
    Preferred(AgentCommand),
    /// The command goes over SSH. If SSH fails, the agent is asked for the cause (see `lockout`).
    ToExplain,
}

/// A command for the agent. Unlike the text for SSH, its text neither calls sudo nor prints a marker to separate the
/// login shell's output from the command's.
#[derive(Serialize, Deserialize)]
pub(super) struct AgentCommand {
    #[serde(with = "crate::base::base64")]
    pub text: Vec<u8>,
    pub user: AgentUser,
    /// Whether the agent ends the command if its caller is killed. Over SSH, the keeper (the background process that
    /// keeps the connection open) does that.
    pub ends_with_caller: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum AgentUser {
    /// The user that SSH logs in as.
    Login,
    /// Another user, with the directory and variables that sudo would give it after that login.
    Other(String),
    /// Root, in the login user's home directory. This works even if the guest's accounts are damaged.
    Fleetbox,
}

/// Whether the agent answers within `timeout`.
pub(crate) async fn answers(session: &Session, timeout: Duration) -> bool {
    dial(session, timeout).await.is_ok()
}

/// Returns the guest's boot ID, if the boot has finished or finishes within a few seconds. Reaching emergency mode
/// counts as finishing. Callers poll this to wait for a boot without SSH, and the ID tells a new boot from the one
/// before a reboot.
pub(crate) async fn finished_boot_id(session: &Session) -> Result<String> {
    let mut command = Command::script(session, guest::agent::BOOT_ENDED);
    command.via(Via::Agent).sudo().for_fleetbox().output_limit_bytes(BOOT_ID_BYTES_MAX);
    // `Command::timeout` would not do: it waits until the command has been ended, and a rebooting guest cannot do that.
    Ok(answer_within(BOOT_ID_TIMEOUT, command.run()).await?.stdout_text())
}
