//! The requests whose effect lasts as long as their connection: outages, power cuts, stalled flushes, captures,
//! recordings and lent ports.
//!
//! The holder, the process that runs a cluster's VMs and network, replies once to confirm that the effect has begun,
//! and the method returns a *hold*, which owns the open connection. Dropping the hold ends the effect. Most holds can
//! also wait for a second reply, which reports the result.
//!
//! `Frames` is that connection, which carries JSON messages. The frames that a capture counts are Ethernet frames.

use std::os::fd::BorrowedFd;

use super::{Client, holder_died, into_result, name_vm, unexpected_reply};
use crate::base::erased::task;
use crate::base::error::{ErrorKind, Result};
use crate::control::frame::Frames;
use crate::control::message::{Outage, Reply, Request};
use crate::model::impairment::FlushSelector;
use crate::model::spec::Name;

impl Client {
    /// *Lends* a member the ports of a caller on another host, so that its guest can reach servers there. Each pair
    /// maps the port that the guest uses to a listener on this host, which forwards to the caller. This process runs
    /// those listeners, so the holder must use them for exactly as long as this process lives.
    pub(crate) async fn lend(&self, vm: &Name, ports: &[(u16, u16)]) -> Result<()> {
        if ports.is_empty() {
            return Ok(());
        }
        let request = Request::Lend { vm: vm.clone(), ports: ports.to_vec() };
        match self.send_lasting_request(request, None).await {
            Ok((_, mut frames)) => {
                // No second reply will come. The task only keeps the connection open until one side exits.
                task::spawn(async move { drop(frames.receive::<Reply>().await) });
            }
            // A holder from an earlier release lacks this request, and only knows the ports in the boot plan. That need
            // not prevent the boot, so only warn.
            Err(e) if e.kind() == ErrorKind::ProtocolMismatch => {
                log::warn!("cannot forward host ports to {vm}: {}", e.line());
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Pauses the member or cuts its power until the returned [`OutageHold`] is ended or dropped.
    pub(crate) async fn outage(&self, vm: &Name, outage: Outage) -> Result<OutageHold> {
        let request = Request::Outage { vm: vm.clone(), outage };
        let (reply, frames) =
            self.send_lasting_request(request, None).await.map_err(|e| name_vm(vm, e))?;
        expect_reply!(reply, Reply::Done => OutageHold { frames })
    }

    /// Captures the frames on a member's port, or on the whole network if `vm` is `None`, to `file`. The capture runs
    /// until the returned [`CaptureHold`] is stopped or dropped.
    pub(crate) async fn capture(
        &self,
        (vm, network): (Option<&Name>, Option<&Name>),
        file: BorrowedFd<'_>,
    ) -> Result<CaptureHold> {
        let request = Request::Capture { vm: vm.cloned(), network: network.cloned() };
        let (reply, frames) = self.send_lasting_request(request, Some(file)).await?;
        expect_reply!(reply, Reply::Done => CaptureHold { frames })
    }

    /// Cuts the power of the members at the same instant. If `lasts` is set, they boot again when the returned
    /// [`OutageHold`] is ended or dropped. Otherwise they stay off, and the hold has no effect. With a `seed`, their
    /// disks keep a random part of the unflushed blocks.
    pub(crate) async fn power_cut(
        &self,
        vms: Vec<Name>,
        seed: Option<u64>,
        lasts: bool,
    ) -> Result<OutageHold> {
        let (reply, frames) =
            self.send_lasting_request(Request::PowerCut { vms, seed, lasts }, None).await?;
        expect_reply!(reply, Reply::Done => OutageHold { frames })
    }

    /// Stalls the members' durable disks (those that lose unflushed writes in a power cut) at the flush that `aim`
    /// selects, until the returned [`StallHold`] is dropped.
    pub(crate) async fn stall_flush(
        &self,
        vms: Vec<Name>,
        aim: FlushSelector,
    ) -> Result<StallHold> {
        let (reply, frames) =
            self.send_lasting_request(Request::StallFlush { vms, aim }, None).await?;
        expect_reply!(reply, Reply::Done => StallHold { frames })
    }

    /// Starts recording the writes to a durable disk in `file`.
    pub(crate) async fn record(
        &self,
        vm: &Name,
        disk: &str,
        bytes_max: u64,
        file: BorrowedFd<'_>,
    ) -> Result<RecordingHold> {
        let request = Request::Record { vm: vm.clone(), disk: disk.to_owned(), bytes_max };
        let (reply, frames) =
            self.send_lasting_request(request, Some(file)).await.map_err(|e| name_vm(vm, e))?;
        expect_reply!(reply, Reply::Done => RecordingHold { frames })
    }
}

/// Keeps disks stalled at their selected flush until it is dropped.
#[derive(Debug)]
pub(crate) struct StallHold {
    frames: Frames,
}

impl StallHold {
    /// Waits until the first disk has stalled.
    pub(crate) async fn reached(&mut self) -> Result<()> {
        expect_reply!(next_reply(&mut self.frames).await?, Reply::Done => ())
    }
}

/// A recording that lasts until the caller adds the end mark to it, or until this is dropped.
#[derive(Debug)]
pub(crate) struct RecordingHold {
    frames: Frames,
}

impl RecordingHold {
    /// Waits until the recording has ended, and returns the number of entries in it.
    pub(crate) async fn ended(mut self) -> Result<u64> {
        expect_reply!(next_reply(&mut self.frames).await?, Reply::Recorded { entries } => entries)
    }
}

/// A capture that lasts until this is stopped or dropped.
#[derive(Debug)]
pub(crate) struct CaptureHold {
    frames: Frames,
}

impl CaptureHold {
    /// Stops the capture. Returns the number of frames that were captured, and the number that were dropped.
    pub(crate) async fn stop(mut self) -> Result<(u64, u64)> {
        let reply = last_reply(&mut self.frames).await?;
        expect_reply!(reply, Reply::Captured { frames, lost } => (frames, lost))
    }
}

/// A member's outage that lasts until this is ended or dropped.
#[derive(Debug)]
pub(crate) struct OutageHold {
    frames: Frames,
}

impl OutageHold {
    /// Ends the outage, and waits until the member is running again.
    pub(crate) async fn end(mut self) -> Result<()> {
        expect_reply!(last_reply(&mut self.frames).await?, Reply::Done => ())
    }
}

/// Asks the holder to end the effect, and waits for its final reply. Only the sending direction is shut down, because
/// closing the connection would lose that reply.
async fn last_reply(frames: &mut Frames) -> Result<Reply> {
    frames.end().map_err(|e| holder_died(Some(e)))?;
    next_reply(frames).await
}

async fn next_reply(frames: &mut Frames) -> Result<Reply> {
    match frames.receive().await {
        Ok(Some(reply)) => into_result(reply),
        Ok(None) => Err(holder_died(None)),
        Err(e) => Err(holder_died(Some(e))),
    }
}
