//! Lets a command on the host use the VMs of `fleetbox test` or of a fault test or search.
//!
//! ```text
//! fleetbox test ─┬─► guard                     one process group, which the guard kills
//!    (server)    └─► command ─► fleetbox exec
//!       ▲                         (nested)
//!       └──────── Unix socket ───────┘
//! ```
//!
//! 1. `scope` describes the VMs in environment variables, an SSH configuration and an Ansible `inventory`. It then runs
//!    the command in a process group, which `guard` cleans up afterwards.
//! 2. The command usually runs `fleetbox` again. Such a *nested call* (`nested`) finds its VMs through those variables,
//!    and reaches their guests by itself.
//! 3. The call sends a request (`protocol`) to the `server` in the test's process, so that it appears in the test's
//!    timeline. It also leaves power changes to the server, because that process holds the VMs and must read their logs
//!    before a reboot discards them.
//!
//! The *timeline* is the list of commands and events on a failed test's page.
//!
//! A *setup* is a command that prepares the VMs, and whose result is cached until its inputs change. For such a
//! command, `reads` works out which host files it depends on.

pub(crate) mod guard;
pub(crate) mod inventory;
pub(crate) mod nested;
pub(crate) mod protocol;
mod reads;
pub(crate) mod scope;
mod server;

pub(crate) use fleetbox::__private::variables;
