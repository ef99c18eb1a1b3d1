//! Defines the data about the *guest agent*, the root process in each guest that runs commands without SSH: the
//! addresses of its control channel, whether a VM has an agent, and [`Via`].
//!
//! The control channel is a hidden NIC that leads straight to the holder (the process that runs a cluster's VMs). Each
//! VM has a separate network for it, so all VMs use the same addresses there, and a VM restored from a snapshot does
//! not need to change them.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};

/// The MAC address of the control NIC, by which the agent finds it. Snapshots contain it, so it can never change.
pub(crate) const MAC: &str = "52:54:00:fb:01:01";
/// Where the agent listens. This is the same IP address as a cluster's first member, because fleetbox's userspace
/// switch serves only that subnet.
pub(crate) const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 213, 77, 10), 1);

words! {
    /// How commands and copies reach a guest.
    ///
    /// ```
    /// assert_eq!("agent".parse::<fleetbox::Via>().unwrap(), fleetbox::Via::Agent);
    /// ```
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    #[non_exhaustive]
    pub enum Via {
        /// Through the guest's network, sshd, accounts and sudo, as in production.
        #[default]
        Ssh = "ssh",
        /// Through the guest agent, which needs none of those.
        Agent = "agent",
    }

    /// Returns the name used by `--via`.
    pub fn as_str;
}

impl Via {
    /// Reads the default from `FLEETBOX_VIA`, for callers that do not choose.
    pub(crate) fn from_env() -> Result<Self> {
        let Some(value) = env::text(env::VIA)? else { return Ok(Self::default()) };
        value.parse().map_err(|e: Error| {
            let message = format!("{} cannot be \"{}\"", env::VIA, value.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message).hint(e.hint_text().unwrap_or_default())
        })
    }
}

impl FromStr for Via {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            Error::refused(format!("unknown way into a guest {text:?}"), "use ssh or agent")
        })
    }
}

/// Whether a VM has a guest agent. Forks inherit this state. If a boot cannot run the agent, the agent is turned off
/// permanently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AgentState {
    /// The VM has no control NIC, because the user declined the agent or an earlier release created the VM.
    #[default]
    Absent,
    Running,
    /// The VM has a control NIC, but its guest lacks something that the agent needs.
    CannotRun,
}

impl AgentState {
    /// Whether the VM has a control NIC, even if no agent listens on it.
    pub(crate) fn has_nic(self) -> bool {
        self != Self::Absent
    }

    /// Fails unless commands can go through the agent.
    pub(crate) fn require(self) -> Result<()> {
        let hint = match self {
            Self::Running => return Ok(()),
            Self::Absent => {
                "create a new VM from an image, without `--no-agent`; VMs and snapshots of earlier releases have no agent"
            }
            Self::CannotRun => {
                "the agent needs Python 3 with ctypes, and a kernel with CONFIG_NET_NS; the guest's dmesg says what is missing"
            }
        };
        Err(Error::new(ErrorKind::Unsupported, "the VM has no guest agent").hint(hint))
    }
}
