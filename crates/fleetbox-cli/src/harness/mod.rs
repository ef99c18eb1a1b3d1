//! Lets a host command use the VMs of `fleetbox test` or `fleetbox fault search`.
//!
//! ```text
//! fleetbox test ─┬─► guard                     one process group, which the guard kills
//!    (server)    └─► command ─► fleetbox exec
//!       ▲                         (nested)
//!       └──────── Unix socket ───────┘
//! ```
//!
//! A nested call reaches the guest by itself, and only reports to the server for the timeline. But it leaves power
//! changes to the server, because that process holds the VMs and must read their logs before a reboot discards them.
//!
//! During a setup, the server also learns what the command reads (`reads`).

pub(crate) mod guard;
pub(crate) mod inventory;
pub(crate) mod nested;
pub(crate) mod protocol;
mod reads;
pub(crate) mod scope;
mod server;

pub(crate) use fleetbox::__private::variables;
