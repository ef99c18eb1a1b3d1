//! The plain data that the higher layers share, with its validation and its text forms. Nothing here starts a process
//! or opens a file or socket.
//!
//! As a VM starts, its description takes these forms:
//!
//! 1. The caller's options become a `spec`, whose parts are defined in `disk`, `fixture`, `mount`, `nic`, `egress`,
//!    `kernel`, `hardware` and `user_data`. `caller` marks the paths in it that may be uploaded to a remote host.
//! 2. A `request` carries the spec to the engine, which manages a host's VMs. It chooses a backend (`machine`) and
//!    assigns an `address`.
//! 3. The engine stores the new VM as a `record`. `file_name` guards the fields that become file names, and
//!    `given_code` identifies a custom kernel's builds.
//! 4. The engine sends the holder (the process that runs a cluster's VMs) a boot `plan`. `saved` adds the plans for
//!    saving and restoring a snapshot, and `vz` defines the holder's messages to the VMM on macOS.
//!
//! For a running cluster, `policy` and `special` decide which outbound traffic is allowed, `fault` and `impairment`
//! describe injected faults, and `timeline` describes what has happened. `agent` contains the guest agent's settings,
//! and `crash` the recordings of crash tests. `image` and `check` describe a host's images and requirements, and
//! `upkeep` lists the maintenance jobs of guest distributions.
//!
//! Many of these types are stored on disk or sent to other releases, so their field names cannot change.

pub(crate) mod address;
pub(crate) mod agent;
pub(crate) mod caller;
pub(crate) mod check;
pub(crate) mod crash;
pub(crate) mod disk;
pub(crate) mod egress;
pub(crate) mod fault;
pub(crate) mod file_name;
pub(crate) mod fixture;
pub(crate) mod given_code;
pub(crate) mod hardware;
pub(crate) mod image;
pub(crate) mod impairment;
pub(crate) mod kernel;
pub(crate) mod machine;
pub(crate) mod mount;
pub(crate) mod nic;
pub(crate) mod plan;
pub(crate) mod policy;
pub(crate) mod record;
pub(crate) mod request;
pub(crate) mod saved;
pub(crate) mod spec;
pub(crate) mod special;
pub(crate) mod timeline;
pub(crate) mod upkeep;
pub(crate) mod user_data;
pub(crate) mod vz;
