//! Carries out one control request by calling [`HolderState`]. `server.rs` accepts the connection and sends the final
//! reply.
//!
//! Most requests finish right away. Others *last* as long as their connection, such as a fault, an outage, a capture,
//! or a *hold*, which keeps the holder process and its VMs alive. For these, the holder starts the effect, sends a
//! first reply, waits for the caller to hang up, and then ends the effect. A caller that crashes therefore leaves no
//! fault behind. [`wait_for_hangup`] is the common piece.
//!
//! The `frames` parameter is the connection to the caller, which carries JSON messages rather than network frames.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::state::outage::OutageState;
use super::state::{HoldGuard, HolderState};
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::frame::Frames;
use crate::control::message::{MemberAction, Reply, Request};
use crate::holder::net::CaptureTotals;
use crate::model::fault::FaultKind;
use crate::model::impairment::FlushSelector;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;
use crate::sys::{fd, system};

/// Carries out a request, and for a lasting one only returns when it is over. Returns the final reply and the socket to
/// attach to it, or `None` if the connection should be closed without another reply. Most lasting requests get a final
/// reply, for a caller that has only shut down its sending side and waits for the result.
pub(super) async fn answer(
    request: Request,
    frames: &mut Frames,
    state: &Arc<HolderState>,
) -> Result<Option<(Reply, Option<OwnedFd>)>> {
    let mut reply = Reply::Done;
    let mut socket = None;
    match request {
        Request::Open { .. } => {
            return Err(Error::new(ErrorKind::ProtocolMismatch, "the holder is already open"));
        }
        Request::Hold { vm } => {
            // An exiting holder grants no hold. Closing the connection without a reply tells the caller so.
            if let Some(holding) = state.hold(vm) {
                hold(frames, state, holding).await;
            }
            return Ok(None);
        }
        Request::Connect { vm, port, kind } => {
            socket = Some(state.connect(&vm, port, kind).await?);
            reply = Reply::Connected;
        }
        Request::ConnectAgent { vm } => {
            socket = Some(state.connect_agent(&vm).await?);
            reply = Reply::Connected;
        }
        Request::Fault { fault, network } => {
            serve_fault(frames, state, fault, network).await?;
        }
        // The caller serves a remote user, and forwards these ports to that user's host for as long as it lives.
        Request::Lend { vm, ports } => {
            state.lend(&vm, &ports).await;
            if frames.send(&Reply::Done, None).await.is_ok() {
                wait_for_hangup(frames, &mut None).await;
            }
            state.withdraw(&vm, &ports).await;
        }
        Request::Outage { vm, outage } => {
            let outage_state = state.begin_outage(&vm, outage).await?;
            serve_outages(frames, state, vec![(vm, outage_state)]).await?;
        }
        // Unless the cut `lasts`, there are no outages to end, and the VMs stay off after the caller hangs up.
        Request::PowerCut { vms, seed, lasts } => {
            let outages = state.cut_power(&vms, seed, lasts).await?;
            serve_outages(frames, state, outages).await?;
        }
        // The next three requests concern *durable* disks, which lose their unflushed writes in a power cut.
        Request::StallFlush { vms, aim } => {
            serve_flush_stall(frames, state, &vms, aim).await?;
            return Ok(None);
        }
        Request::FlushSizes { vm } => {
            let disks = state.durable_disks(&vm)?;
            reply = Reply::FlushSizes(
                disks.iter().flat_map(|disk| disk.take_flush_sizes_kib()).collect(),
            );
        }
        // Records a disk's writes for a crash test. The second reply comes when the recording has ended.
        Request::Record { vm, disk, bytes_max } => {
            let finished = state
                .durable_disk(&vm, &disk)?
                .record(take_attached_fd(frames)?.into(), bytes_max)
                .await?;
            frames.send(&Reply::Done, None).await?;
            let mut caller_exit = None;
            tokio::select! {
                () = wait_for_hangup(frames, &mut caller_exit) => return Ok(None),
                received = finished => {
                    // If the disk goes away without sending a result, its VM has stopped.
                    let result = received.map_err(|_| Error::not_running(vm.as_str()))?;
                    reply = Reply::Recorded { entries: result? };
                }
            }
        }
        Request::Capture { vm, network } => {
            reply = capture(frames, state, vm.as_ref(), network.as_ref()).await?;
        }
        Request::Act { vm, action } => act(state, &vm, action).await?,
        Request::Boot { plan } => state.boot(*plan).await?,
        Request::Status => reply = Reply::Status(state.status()),
        Request::Forward { vm, port, listen, published } => {
            let address = state.forward(&vm, (port, published), listen).await?;
            reply = Reply::Forwarded { address };
        }
        Request::KeepFault { id } => state.keep_fault(id).await?,
        Request::Heal { only } => state.heal(&only).await?,
        Request::Faults => reply = Reply::Faults(state.active_faults().await),
        Request::AttachNic { vm, nic } => reply = Reply::Nic(state.attach_nic(&vm, &nic).await?),
        Request::DumpMemory { vm } => state.dump_memory(&vm, take_attached_fd(frames)?).await?,
        Request::Traffic => reply = Reply::Traffic(state.traffic().await?),
        Request::RouteToHost => state.route_to_host().await?,
        Request::Save { members } => reply = Reply::Saved(state.save(members, None).await?),
        Request::SaveEarly { members } => {
            // Check before the first reply, so that the caller does not prepare guests that cannot be saved.
            state.savable(&members)?;
            frames.send(&Reply::Done, None).await?;
            // The save can begin while the caller is still preparing the guests. The caller sends `true` when they are
            // ready, or closes the connection to cancel.
            let prepared = async { matches!(frames.receive().await, Ok(Some(true))) };
            reply = Reply::Saved(state.save(members, Some(Box::pin(prepared))).await?);
        }
        Request::Close => state.close(),
    }
    Ok(Some((reply, socket)))
}

/// Takes the file descriptor that the caller attached to its request.
fn take_attached_fd(frames: &mut Frames) -> Result<OwnedFd> {
    frames.take_fd().ok_or_else(|| {
        Error::new(ErrorKind::ProtocolMismatch, "a request arrived without its file descriptor")
    })
}

async fn act(state: &HolderState, vm: &Name, action: MemberAction) -> Result<()> {
    match action {
        MemberAction::Detach => state.detach(vm),
        MemberAction::Stop { grace } => state.stop(vm, grace).await,
        MemberAction::Reset => state.reset(vm).await,
        MemberAction::Pause => state.set_paused(vm, true).await,
        MemberAction::Resume => state.set_paused(vm, false).await,
        MemberAction::Balloon { mib } => state.set_balloon(vm, mib).await,
        MemberAction::CopyDisk { target } => state.copy_disk(vm, &target).await,
        MemberAction::DetachNic { mac } => state.detach_nic(vm, &mac).await,
        MemberAction::AttachDisk { disk } => state.attach_disk(vm, *disk).await,
        MemberAction::DetachDisk { name } => state.detach_disk(vm, &name).await,
        MemberAction::GrowDisk { bytes } => state.grow_disk(vm, bytes).await,
        MemberAction::TypeIn { bytes } => state.machine(vm)?.type_in(&bytes).await,
        MemberAction::Mark { disk, text } => state.durable_disk(vm, &disk)?.mark(text).await,
        MemberAction::ShowCrash { disk, log, state: shown } => {
            state.durable_disk(vm, &disk)?.show(log, shown).await
        }
        MemberAction::NoteClockJump { by_ms } => {
            // The caller has moved the clock itself. Only check that the VM is running, and record the event.
            state.machine(vm)?;
            state.note(Some(vm), TimelineEvent::ClockJump { by_ms });
            Ok(())
        }
    }
}

/// Keeps a hold, which keeps the holder alive, until the caller hangs up. Meanwhile it sends the caller an event
/// whenever a member stops.
pub(super) async fn hold(frames: &mut Frames, state: &HolderState, holding: HoldGuard) {
    let mut ends = state.ends.subscribe();
    let mut caller_exit = None;
    if frames.send(&Reply::Done, None).await.is_err() {
        return;
    }
    loop {
        tokio::select! {
            ended = ends.recv() => match ended {
                Ok(ended) => {
                    if frames.send(&ended, None).await.is_err() {
                        break;
                    }
                }
                // A caller that reads too slowly misses some events, but keeps its hold.
                Err(tokio::sync::broadcast::error::RecvError::Lagged(_)) => {}
                Err(tokio::sync::broadcast::error::RecvError::Closed) => break,
            },
            () = wait_for_hangup(frames, &mut caller_exit) => break,
        }
    }
    drop(holding);
}

/// Waits until the caller closes its side of the connection, or its process exits.
///
/// End-of-file alone is not enough, because a child that the caller forked may keep the connection open after the
/// caller has died. So this also watches `caller_exit`, a descriptor that becomes readable when the caller exits. On
/// macOS the holder creates it from the socket. On Linux the caller sends it, and may send nothing else.
///
/// `caller_exit` is a parameter because it arrives only once, and must survive when `select!` cancels this future or
/// the function is called again.
async fn wait_for_hangup(frames: &mut Frames, caller_exit: &mut Option<AsyncFd<OwnedFd>>) {
    if caller_exit.is_none()
        && let Ok(Some(exit_fd)) = system::process::peer_exit_fd(AsFd::as_fd(frames))
    {
        *caller_exit = fd::register_readable(exit_fd).ok();
    }
    loop {
        let exited = async {
            match caller_exit.as_ref() {
                Some(exit_fd) => drop(exit_fd.readable().await),
                None => std::future::pending::<()>().await,
            }
        };
        tokio::select! {
            () = exited => return,
            received = frames.receive::<serde_json::Value>() => {
                let is_open = matches!(received, Ok(Some(_)));
                if !is_open {
                    return;
                }
            }
        }
        // The content of the message does not matter, only the descriptor attached to it.
        if let Some(exit_fd) = frames.take_fd() {
            *caller_exit = fd::register_readable(exit_fd).ok();
        }
    }
}

/// Injects a network or disk fault, and heals it when the caller hangs up, unless the caller has asked to keep it.
async fn serve_fault(
    frames: &mut Frames,
    state: &Arc<HolderState>,
    fault: FaultKind,
    network: Option<Name>,
) -> Result<()> {
    let (id, seed) = state.fault(fault, network).await?;
    if frames.send(&Reply::Fault { id, seed }, None).await.is_ok() {
        wait_for_hangup(frames, &mut None).await;
    }
    state.heal_unless_kept(id).await;
    Ok(())
}

/// Arms each durable disk of `vms` to stall at the flush that `aim` selects. The first reply says that the disks are
/// armed, and the second that one has stalled. Dropping `stalls` releases the disks when the caller hangs up.
async fn serve_flush_stall(
    frames: &mut Frames,
    state: &HolderState,
    vms: &[Name],
    aim: FlushSelector,
) -> Result<()> {
    let stalled = Arc::new(Notify::new());
    let mut stalls = Vec::new();
    for vm in vms {
        for disk in state.durable_disks(vm)? {
            stalls.push(disk.stall_at(aim, Arc::clone(&stalled)).map_err(|e| e.vm(vm.as_str()))?);
        }
    }
    frames.send(&Reply::Done, None).await?;
    let mut caller_exit = None;
    tokio::select! {
        () = wait_for_hangup(frames, &mut caller_exit) => return Ok(()),
        () = stalled.notified() => frames.send(&Reply::Done, None).await?,
    }
    wait_for_hangup(frames, &mut caller_exit).await;
    Ok(())
}

/// Waits for the caller to hang up, and then ends the outages (pauses or power cuts). It tries to end all of them even
/// if one fails, and returns the first error.
async fn serve_outages(
    frames: &mut Frames,
    state: &Arc<HolderState>,
    outages: Vec<(Name, OutageState)>,
) -> Result<()> {
    if frames.send(&Reply::Done, None).await.is_ok() {
        wait_for_hangup(frames, &mut None).await;
    }
    let mut outcome = Ok(());
    for (vm, outage_state) in outages {
        if let Err(error) = state.end_outage(&vm, outage_state).await {
            // Log the error too, because the caller may no longer read the reply.
            log::warn!("cannot end the outage of {vm}: {}", error.report());
            outcome = outcome.and(Err(error));
        }
    }
    outcome
}

/// Captures network frames into the attached file until the caller hangs up or writing fails. The reply contains the
/// number of captured and lost frames.
async fn capture(
    frames: &mut Frames,
    state: &HolderState,
    vm: Option<&Name>,
    network: Option<&Name>,
) -> Result<Reply> {
    let mut capture = state.capture((vm, network), take_attached_fd(frames)?).await?;
    let mut caller_exit = None;
    let write_error = match frames.send(&Reply::Done, None).await {
        Ok(()) => tokio::select! {
            () = wait_for_hangup(frames, &mut caller_exit) => None,
            error = capture.failed() => Some(error),
        },
        Err(_) => None,
    };
    let outcome = match write_error {
        None => capture.stop().await,
        Some(error) => Err(error),
    };
    let CaptureTotals { frames, lost } =
        outcome.map_err(|e| Error::new(ErrorKind::Io, "cannot write the capture").source(e))?;
    Ok(Reply::Captured { frames, lost })
}
