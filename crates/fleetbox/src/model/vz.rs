//! Defines the protocol between the holder (the process that runs a cluster's VMs) and the VMM of the `vz` backend,
//! which uses Apple's Virtualization.framework.
//!
//! The VMM is a copy of the current executable, signed with the entitlement that the framework requires. The holder
//! sends it one [`VzCall`] at a time as a JSON line, and the VMM makes the framework call and answers with a
//! [`VzReport`]. Because the calls are plain data, the logic that orders them stays in the holder, and also runs on
//! Linux. Nothing here calls the framework.

use std::os::fd::RawFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The version of this protocol. The holder also accepts a VMM of version 1, which exits by itself when its guest
/// stops.
pub(crate) const VZ_PROTOCOL_VERSION: u32 = 2;
/// A guest writes this to its console before it reboots, because the framework reports a reboot like a shutdown.
pub(crate) const REBOOT_MARK: &str = "fleetbox: the guest reboots";
/// The entitlement without which a process cannot use the framework.
pub(crate) const ENTITLEMENT: &str = "com.apple.security.virtualization";

/// The facts about a Mac that decide what the framework can do there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MacHost {
    /// The major version of macOS.
    pub release: u32,
    /// Whether the kernel supports hypervisors. Most virtual Macs do not.
    pub hypervisor: bool,
    /// Whether Rosetta translates this process.
    pub translated: bool,
    /// Whether nested virtualization is supported.
    pub nested: bool,
}

/// The settings for a `VZVirtualMachineConfiguration`. Every VM also gets an entropy device and a memory balloon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VzConfiguration {
    pub cpus: u32,
    pub memory_bytes: u64,
    pub nested: bool,
    /// The framework's machine identifier, to which a saved state is tied. If it is empty, the framework generates one.
    pub identifier: Vec<u8>,
    pub loader: VzLoader,
    /// The URL of the holder's NBD server, which provides the root disk because the framework cannot read qcow2 files.
    pub disk_url: String,
    /// The other drives, such as the cloud-init seed, which are raw and read-only.
    pub drives: Vec<VzDrive>,
    #[serde(rename = "cards")]
    pub nics: Vec<VzNic>,
    /// The VMM's file descriptor to which the virtio console's output is written.
    pub console_fd: RawFd,
}

/// How the VM boots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VzLoader {
    Linux {
        kernel: PathBuf,
        initrd: Option<PathBuf>,
        cmdline: String,
    },
    /// The framework's built-in firmware. The variable store is created if it is missing.
    Efi {
        variables: PathBuf,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VzDrive {
    pub image: PathBuf,
    pub serial: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VzNic {
    pub mac: String,
    /// The VMM's file descriptor for the NIC's port on the switch, fleetbox's userspace network. With `None`, the NIC
    /// uses the framework's NAT.
    pub port_fd: Option<RawFd>,
    pub mtu: u32,
}

/// A request from the holder to the VMM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
pub(crate) enum VzCall {
    /// Creates a stopped VM, which replaces any previous one. The answer contains its identifier.
    Create(Box<VzConfiguration>),
    Start,
    /// Cuts the VM's power. The VMM keeps running.
    Stop,
    /// Presses the power button.
    RequestStop,
    Pause,
    Resume,
    /// Resizes the balloon, so that the guest is left with `left_bytes` of memory.
    Balloon {
        left_bytes: u64,
    },
    /// Writes the state of a paused VM to a new file.
    Save {
        file: PathBuf,
    },
    /// Loads a saved state into a stopped VM, and leaves the VM paused.
    Restore {
        file: PathBuf,
    },
    /// Ends the VMM, without an answer.
    Exit,
}

/// A message from the VMM. It sends `Hello` first, and then one answer for each call, and a report whenever the VM
/// stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "snake_case")]
pub(crate) enum VzReport {
    Hello {
        /// The protocol version, which decides whether the holder accepts this VMM.
        wire: u32,
        /// The VMM's release of fleetbox, for the error if it is not accepted.
        version: String,
    },
    Done,
    Created {
        identifier: Vec<u8>,
    },
    Failed {
        why: String,
    },
    /// This Mac or this VM does not support what the call asks for.
    Unable {
        why: String,
    },
    /// The guest has stopped the VM, either to shut down or to reboot.
    GuestStopped,
    /// The framework has stopped the VM, and the VMM exits.
    Crashed {
        why: String,
    },
}
