//! Defines the messages between a caller and a holder, the process that runs a cluster's VMs and network. They are
//! plain data, and serde maps them directly to JSON.
//!
//! A holder may outlive an upgrade of fleetbox, so the two sides can be from different releases. Any change to these
//! types therefore requires a higher [`super::PROTOCOL`], unless it only adds a request that callers can do without.
//! The tests compare every message with its sample in `samples/`, which reveals an accidental change.
//!
//! A *durable disk* is one that loses its unflushed writes in a power cut. A crash test *records* the writes to such a
//! disk, along with *marks*: labels for points in the recording. A *crash state* is one of the disk contents that a
//! power cut could leave.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::PROTOCOL;
use crate::base::error::wire::WireError;
use crate::model::crash::CrashState;
use crate::model::disk::DiskPlan;
use crate::model::fault::{FaultFilter, FaultInfo, FaultKind};
use crate::model::impairment::FlushSelector;
use crate::model::machine::NetworkKind;
use crate::model::nic::{Nic, NicTraffic, PlacedNic};
use crate::model::plan::BootPlan;
use crate::model::saved::SavePlan;
use crate::model::spec::Name;

/// The first message on every connection: a request, and the versions of its sender.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub protocol: u32,
    /// The sender's release. It appears in the error if the protocols do not match.
    pub version: String,
    #[serde(flatten)]
    pub request: Request,
}

impl Envelope {
    pub(crate) fn new(request: Request) -> Self {
        Self { protocol: PROTOCOL, version: env!("CARGO_PKG_VERSION").to_owned(), request }
    }
}

/// What a caller asks of a holder. A *member* is one of the VMs in the holder's cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(crate) enum Request {
    /// The first message to a new holder, on the connection that it inherited from the process that started it. That
    /// connection then keeps the holder alive, like a [`Request::Hold`].
    Open {
        /// The cluster's directory.
        dir: PathBuf,
        /// The kind of network that the holder must create.
        #[serde(default)]
        network: NetworkKind,
    },
    /// Keeps the holder alive while the connection is open, and also the member if one is named. After the reply, the
    /// holder sends [`MemberEnded`] events on the connection.
    Hold { vm: Option<Name> },
    /// Performs an action on a member. The reply comes when the action is complete.
    Act { vm: Name, action: MemberAction },
    /// Boots a member, unless it is already running.
    Boot { plan: Box<BootPlan> },
    /// Asks for the holder's members and their state.
    Status,
    /// Asks for a TCP or UDP socket that is connected to a guest port. The reply carries the descriptor.
    Connect { vm: Name, port: u16, kind: SocketKind },
    /// Asks for a socket that is connected to the member's guest agent. The reply carries the descriptor.
    ConnectAgent { vm: Name },
    /// Listens at a host address, and forwards connections to a guest port. The address must be a loopback address,
    /// unless the port is `published`, which means that other hosts may reach it.
    Forward { vm: Name, port: u16, listen: SocketAddr, published: bool },
    /// Lets a member reach ports of a caller on another host, until this connection ends. Each pair maps a port that
    /// the guest uses to the port on the holder's host that forwards to the caller.
    Lend { vm: Name, ports: Vec<(u16, u16)> },
    /// Injects a disk fault, or a network fault on all networks or only on `network`. The fault is healed when this
    /// connection ends, unless a [`Request::KeepFault`] has kept it.
    Fault {
        fault: FaultKind,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        network: Option<Name>,
    },
    /// Keeps a fault active after its connection ends.
    KeepFault { id: u64 },
    /// Heals the matching faults. It is not an error if they are already healed.
    Heal { only: FaultFilter },
    /// Asks for the active faults.
    Faults,
    /// Captures the frames on a member's port, or on a whole network, to the file whose descriptor comes with this
    /// message. [`Reply::Done`] confirms the start. The capture ends when the caller shuts down its side of the
    /// connection, and [`Reply::Captured`] then reports the counts.
    Capture {
        vm: Option<Name>,
        /// The network; `None` is the main one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        network: Option<Name>,
    },
    /// Pauses the member or cuts its power, until the caller shuts down its side of the connection or exits. The first
    /// [`Reply::Done`] means that the outage has begun, and the second that it is over.
    Outage { vm: Name, outage: Outage },
    /// Cuts the power of several members at the same instant. With a seed, their durable disks keep a random part of
    /// the unflushed blocks. If `lasts` is set, the members boot again in the same way as after a [`Request::Outage`].
    PowerCut { vms: Vec<Name>, seed: Option<u64>, lasts: bool },
    /// Stalls each durable disk of the members at the flush that `aim` selects, until the connection ends. The first
    /// [`Reply::Done`] means that the disks are counting flushes, and the second that one of them has stalled.
    StallFlush { vms: Vec<Name>, aim: FlushSelector },
    /// Asks how many KiB each flush of the member's durable disks has written since the last such request.
    FlushSizes { vm: Name },
    /// Records the writes to a durable disk, in the file whose descriptor comes with this message. [`Reply::Done`]
    /// confirms the start, and [`Reply::Recorded`] follows the mark that ends the recording. Closing the connection
    /// also ends the recording.
    Record { vm: Name, disk: String, bytes_max: u64 },
    /// Attaches a NIC to a running member.
    AttachNic { vm: Name, nic: Nic },
    /// Writes a member's memory to the file whose descriptor comes with this message.
    DumpMemory { vm: Name },
    /// Asks how many frames passed the members' NICs.
    Traffic,
    /// Gives current and future members addresses that the host can reach directly, unless they already have them.
    RouteToHost,
    /// Saves a snapshot of the members, all at the same instant.
    Save { members: Vec<SavePlan> },
    /// Like [`Request::Save`], but lets the holder start copying memory while the caller is still preparing the guests.
    /// After the first reply, the caller sends `true` once they are prepared, or closes the connection to cancel. The
    /// second reply is the result of the save.
    SaveEarly { members: Vec<SavePlan> },
    /// Stops the holder and all its VMs.
    Close,
}

/// The way in which a member is made unavailable for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outage {
    /// Its vCPUs are paused.
    Paused,
    /// Its power is cut, and it boots again later.
    Off,
}

/// The protocol of a socket to a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SocketKind {
    Tcp,
    Udp,
    /// UDP to the guest's IPv6 address. TCP needs no such variant: it learns when a port is closed, and then tries
    /// IPv6.
    Udp6,
}

/// The actions of a [`Request::Act`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberAction {
    /// Keeps the member running after the last connection that holds it has closed.
    Detach,
    /// Presses the power button, and cuts the power after `grace`. If `grace` is zero, it only cuts the power.
    Stop { grace: Duration },
    /// Presses the reset button.
    Reset,
    /// Pauses the vCPUs.
    Pause,
    /// Resumes the vCPUs.
    Resume,
    /// Takes this much memory away from the guest. 0 gives it all back.
    Balloon { mib: u32 },
    /// Copies what a running member has written to its root disk into `target`, an empty overlay on the same backing
    /// file.
    CopyDisk { target: PathBuf },
    /// Detaches the NIC with this MAC address.
    DetachNic { mac: String },
    /// Attaches an extra disk, unless it is attached already.
    AttachDisk { disk: Box<DiskPlan> },
    /// Detaches the extra disk with this name, if it is attached.
    DetachDisk { name: Name },
    /// Grows the root disk to this size.
    GrowDisk { bytes: u64 },
    /// Sends bytes to the guest's serial console.
    TypeIn { bytes: Vec<u8> },
    /// Records in the timeline, the cluster's log of events, that the caller moved the guest's wall clock.
    NoteClockJump { by_ms: i64 },
    /// Adds a mark to the recording of a disk.
    Mark { disk: String, text: String },
    /// Makes a durable disk show one crash state from the recording in `log`. The guest must not have the disk mounted.
    ShowCrash { disk: String, log: PathBuf, state: CrashState },
}

impl MemberAction {
    pub(crate) const POWER_CUT: Self = Self::Stop { grace: Duration::ZERO };
}

/// A holder's response to a [`Request`]. Any request may get [`Reply::Error`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Done,
    Status(HolderStatus),
    /// The socket's descriptor comes with this message.
    Connected,
    Forwarded {
        address: SocketAddr,
    },
    Fault {
        id: u64,
        /// The seed of the fault's random choices, if it makes any.
        seed: Option<u64>,
    },
    Faults(Vec<FaultInfo>),
    /// The plans of the saved members, in the order of the request.
    Saved(Vec<BootPlan>),
    /// The attached NIC.
    Nic(PlacedNic),
    Traffic(Vec<NicTraffic>),
    Captured {
        frames: u64,
        /// How many frames were dropped because they arrived faster than they could be written.
        lost: u64,
    },
    Recorded {
        entries: u64,
    },
    FlushSizes(Vec<u64>),
    Error(WireError),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HolderStatus {
    /// The holder's pid. The holder cannot report it, because in its own pid namespace it is always 1. So the caller
    /// fills it in from the connection's credentials.
    #[serde(skip)]
    pub pid: Option<u32>,
    pub members: Vec<MemberStatus>,
    /// The kind of the network that carries the members' frames.
    pub network: NetworkKind,
    /// Whether a member's port drops the frames that it sends with a source address other than its own.
    pub filters: bool,
    /// If the VMMs could not be given their own root directory and network namespace, the reason.
    pub unconfined: Option<String>,
    /// Whether Landlock restricts such unconfined VMMs to their own files instead.
    pub landlock: bool,
    /// Whether the holder can give a VM a control NIC, over which it reaches the guest agent. Holders of earlier
    /// releases cannot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub control_nics: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberStatus {
    pub vm: Name,
    pub running: bool,
    /// Whether the VM is running, but its vCPUs are paused.
    pub paused: bool,
    /// The address at which the host can reach the VM, after a [`Request::RouteToHost`].
    pub host_address: Option<Ipv4Addr>,
    /// The address of the VM's gdb stub, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gdb: Option<SocketAddr>,
    /// Whether the VM is only off temporarily, for a revert or a planned power cut.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub away: bool,
}

impl HolderStatus {
    /// The member's status, or `None` if it is unknown or not running.
    pub(crate) fn running(&self, vm: &Name) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.vm == *vm && member.running)
    }
}

/// The event that a holder sends on a [`Request::Hold`] connection when a member's VMM exits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberEnded {
    pub vm: Name,
    /// The reason for the exit, as text for the user.
    pub why: String,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;
    use crate::base::error::Error;
    use crate::base::error::ErrorKind;
    use crate::base::released::{read_json, samples};

    const CHANGED: &str =
        "the wire has changed: raise PROTOCOL if a release has spoken it, and change the sample";

    /// The tags of a type's messages, as serde lists them.
    fn words<T: for<'de> Deserialize<'de>>(unknown: &str) -> BTreeSet<String> {
        let refused =
            serde_json::from_str::<T>(unknown).err().expect("no such message").to_string();
        let listed = refused.split("expected one of").nth(1).expect("a list of the words");
        listed.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    fn check<T>(samples: &str, unknown: &str, word: impl Fn(&Value) -> Option<&str>)
    where
        T: Serialize + for<'de> Deserialize<'de>,
    {
        let mut sampled = BTreeSet::new();
        for line in samples.lines() {
            let sample: Value = serde_json::from_str(line).unwrap();
            let message = serde_json::from_value::<T>(sample.clone())
                .unwrap_or_else(|e| panic!("{CHANGED}: {e}: {line}"));
            assert_eq!(serde_json::to_value(&message).unwrap(), sample, "{CHANGED}");
            sampled.extend(word(&sample).map(str::to_owned));
        }
        assert_eq!(sampled, words::<T>(unknown), "each message needs a sample");
    }

    #[test]
    fn every_message_is_on_the_wire_as_its_sample_is() {
        check::<Request>(include_str!("samples/requests.jsonl"), r#"{"op":"?"}"#, |sample| {
            sample["op"].as_str()
        });
        check::<Reply>(include_str!("samples/replies.jsonl"), r#""?""#, |sample| {
            sample.as_str().or_else(|| Some(sample.as_object()?.keys().next()?.as_str()))
        });
        let event = r#"{"vm":"web","why":"it was killed"}"#;
        let ended: MemberEnded = serde_json::from_str(event).expect(CHANGED);
        assert_eq!(serde_json::to_string(&ended).unwrap(), event);
        let opening = r#"{"protocol":1,"version":"0.1.0","op":"status"}"#;
        let envelope: Envelope = serde_json::from_str(opening).expect(CHANGED);
        assert_eq!(serde_json::to_string(&envelope).unwrap(), opening);
    }

    /// A caller and a holder of such a release are spoken to in today's messages.
    #[test]
    fn the_messages_of_each_release_are_a_part_of_todays() {
        fn holds<T: Serialize + for<'de> Deserialize<'de>>(file: PathBuf) -> usize {
            let samples = std::fs::read_to_string(file).unwrap_or_default();
            for line in samples.lines() {
                let message: T = serde_json::from_str(line).expect(line);
                assert_eq!(serde_json::to_value(message).unwrap(), line.parse::<Value>().unwrap());
            }
            samples.lines().count()
        }
        let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../releases"));
        let wires = releases.unwrap().map(|release| release.unwrap().path().join("wire"));
        let count = |wire: PathBuf| {
            holds::<Request>(wire.join("requests.jsonl"))
                + holds::<Reply>(wire.join("replies.jsonl"))
        };
        assert!(wires.map(count).sum::<usize>() > 50);
    }

    #[test]
    fn the_holder_of_a_release_shows_which_member_is_away() {
        for sample in samples("holder-outage.json") {
            let sent = read_json(&sample);
            let reply = Reply::deserialize(&sent).unwrap();
            assert_eq!(serde_json::to_value(&reply).unwrap(), sent);
            let Reply::Status(status) = reply else { panic!("{sent}") };
            let away = status.members.iter().filter(|member| member.away);
            assert_eq!(away.map(|member| member.vm.as_str()).collect::<Vec<_>>(), ["node-1"]);
        }
    }

    #[test]
    fn a_name_on_the_wire_is_checked() {
        assert!(
            serde_json::from_str::<Envelope>(r#"{"protocol":1,"op":"kill","vm":"../x"}"#).is_err()
        );
    }

    #[test]
    fn an_error_keeps_kind_hint_and_causes_over_the_wire() {
        let error = Error::new(ErrorKind::HostUnsupported, "cannot make a tap")
            .hint("do this")
            .about_stopped_vm()
            .source(Error::from(std::io::Error::from_raw_os_error(libc::ENODEV)));
        let json = serde_json::to_string(&WireError::from(&error)).unwrap();
        let back = Error::from(serde_json::from_str::<WireError>(&json).unwrap());
        assert_eq!(
            (back.kind(), back.message()),
            (ErrorKind::HostUnsupported, "cannot make a tap")
        );
        assert!(back.is_about_stopped_vm());
        assert_eq!(back.os_error(), Some(libc::ENODEV));
        let causes = ["the operating system returned an error", "No such device (os error 19)"];
        assert_eq!(
            (back.causes(), back.hint_text()),
            (causes.map(str::to_owned).to_vec(), Some("do this"))
        );
    }
}
