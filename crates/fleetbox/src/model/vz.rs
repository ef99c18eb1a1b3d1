//! Owns the calls of Apple's Virtualization.framework as data: what a holder asks of a VMM, what the VMM answers,
//! and what a Mac must have for it. It must not call anything.

use std::os::fd::RawFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The version of these messages. A VMM of version 1 serves, too: it exits by itself when its guest stops.
pub(crate) const WIRE: u32 = 2;
/// A guest writes this to its console before it reboots, which the framework does not tell.
pub(crate) const REBOOT_MARK: &str = "fleetbox: the guest reboots";
/// The entitlement without which a process cannot use the framework.
pub(crate) const ENTITLEMENT: &str = "com.apple.security.virtualization";

/// The facts about a Mac that decide what the framework can do there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MacHost {
    /// The first number of the version of macOS.
    pub release: u32,
    /// Whether the kernel supports hypervisors. Most virtual Macs do not.
    pub hypervisor: bool,
    /// Whether Rosetta translates this process.
    pub translated: bool,
    /// Whether guests can have guests.
    pub nested: bool,
}

/// A `VZVirtualMachineConfiguration`. Every VM also has a source of entropy and a balloon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VzConfiguration {
    pub cpus: u32,
    pub memory_bytes: u64,
    pub nested: bool,
    /// The machine identifier that a saved state belongs to. If it is empty, the framework makes one.
    pub identifier: Vec<u8>,
    pub loader: VzLoader,
    /// The NBD server of the first disk.
    pub disk_url: String,
    /// The extra disks, which are raw and read-only.
    pub drives: Vec<VzDrive>,
    #[serde(rename = "cards")]
    pub nics: Vec<VzNic>,
    /// The VMM's descriptor that gets the output of the virtio console.
    pub console_fd: RawFd,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum VzLoader {
    Linux {
        kernel: PathBuf,
        initrd: Option<PathBuf>,
        cmdline: String,
    },
    /// The framework's own firmware. It makes the file of its variables if that is missing.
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
    /// The VMM's descriptor of the NIC's port on the switch. A NIC without one is on the framework's NAT.
    pub port_fd: Option<RawFd>,
    pub mtu: u32,
}

/// A call of the framework. The holder makes one at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
pub(crate) enum VzCall {
    /// Makes a stopped VM, in place of the one before. The answer is its identifier.
    Create(Box<VzConfiguration>),
    Start,
    /// Cuts the VM's power. The VMM stays.
    Stop,
    /// Presses the power button.
    RequestStop,
    Pause,
    Resume,
    Balloon {
        left_bytes: u64,
    },
    /// Writes the state of a paused VM to a new file.
    Save {
        file: PathBuf,
    },
    /// Gives a stopped VM a saved state. The VM is paused afterwards.
    Restore {
        file: PathBuf,
    },
    /// Ends the VMM, without an answer.
    Exit,
}

/// A VMM's message: first `Hello`, then an answer for each call, and the VM's ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "snake_case")]
pub(crate) enum VzReport {
    Hello {
        wire: u32,
        version: String,
    },
    Done,
    Created {
        identifier: Vec<u8>,
    },
    Failed {
        why: String,
    },
    /// This Mac or this machine cannot do what the call asks for.
    Unable {
        why: String,
    },
    /// The guest has stopped the VM, for good or to reboot.
    GuestStopped,
    /// The framework has stopped the VM, and the VMM exits.
    Crashed {
        why: String,
    },
}
