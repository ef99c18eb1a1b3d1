//! Owns what the holder does for each request, and the connections that last: holds, and connections on which a fault,
//! an outage or a capture lasts until the caller ends its side. It must not accept connections.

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
use crate::model::impairment::FlushAim;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;
use crate::sys::{fd, system};

/// Does what the request asks. A connection that lasts is served here until its end. Returns the reply, and the socket
/// that goes with it; `None` means that the connection is closed without a reply.
pub(super) async fn answer(
    request: Request,
    frames: &mut Frames,
    state: &Arc<HolderState>,
) -> Result<Option<(Reply, Option<OwnedFd>)>> {
    let (mut reply, mut socket) = (Reply::Done, None);
    match request {
        Request::Open { .. } => {
            return Err(Error::new(ErrorKind::ProtocolMismatch, "the holder is already open"));
        }
        Request::Hold { vm } => {
            // Closing the connection tells the caller that the holder is exiting.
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
        Request::Lend { vm, ports } => {
            state.lend(&vm, &ports).await;
            if frames.send(&Reply::Done, None).await.is_ok() {
                wait_for_hangup(frames, &mut None).await;
            }
            state.withdraw(&vm, &ports).await;
        }
        Request::Outage { vm, outage } => {
            let away = state.begin_outage(&vm, outage).await?;
            serve_outages(frames, state, vec![(vm, away)]).await?;
        }
        Request::PowerCut { vms, seed, lasts } => {
            serve_outages(frames, state, state.cut_power(&vms, seed, lasts).await?).await?;
        }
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
        Request::Record { vm, disk, bytes_max } => {
            let ended = state
                .durable_disk(&vm, &disk)?
                .record(take_attached_fd(frames)?.into(), bytes_max)
                .await?;
            frames.send(&Reply::Done, None).await?;
            let mut process = None;
            tokio::select! {
                () = wait_for_hangup(frames, &mut process) => return Ok(None),
                ended = ended => reply = Reply::Recorded { entries: ended.map_err(|_| Error::not_running(vm.as_str()))?? },
            }
        }
        Request::Capture { vm, network } => {
            reply = capture(frames, state, (vm.as_ref(), network.as_ref())).await?;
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
            state.savable(&members)?;
            frames.send(&Reply::Done, None).await?;
            let prepared = async { matches!(frames.receive().await, Ok(Some(true))) };
            reply = Reply::Saved(state.save(members, Some(Box::pin(prepared))).await?);
        }
        Request::Close => state.close(),
    }
    Ok(Some((reply, socket)))
}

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
            state.machine(vm)?;
            state.note(Some(vm), TimelineEvent::ClockJump { by_ms });
            Ok(())
        }
    }
}

/// Sends the ends of members on a hold connection until the peer closes it.
pub(super) async fn hold(frames: &mut Frames, state: &HolderState, holding: HoldGuard) {
    let (mut ends, mut process) = (state.ends.subscribe(), None);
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
                Err(tokio::sync::broadcast::error::RecvError::Lagged(_)) => {}
                Err(tokio::sync::broadcast::error::RecvError::Closed) => break,
            },
            () = wait_for_hangup(frames, &mut process) => break,
        }
    }
    drop(holding);
}

/// Waits until the caller ends its side of the connection, or its process ends: a process that it forked may still have
/// the connection. The caller may send a descriptor of its process, which is kept in `process`, and nothing else.
async fn wait_for_hangup(frames: &mut Frames, process: &mut Option<AsyncFd<OwnedFd>>) {
    if process.is_none()
        && let Ok(Some(end)) = system::process::peer_exit_fd(AsFd::as_fd(frames))
    {
        *process = fd::waited_for(end).ok();
    }
    loop {
        let ended = async {
            match process.as_ref() {
                Some(process) => drop(process.readable().await),
                None => std::future::pending::<()>().await,
            }
        };
        tokio::select! {
            () = ended => return,
            said = frames.receive::<serde_json::Value>() => {
                if !matches!(said, Ok(Some(_))) {
                    return;
                }
            }
        }
        if let Some(end) = frames.take_fd() {
            *process = fd::waited_for(end).ok();
        }
    }
}

/// Breaks the network or a disk until the caller closes the connection.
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

async fn serve_flush_stall(
    frames: &mut Frames,
    state: &HolderState,
    vms: &[Name],
    aim: FlushAim,
) -> Result<()> {
    let sprung = Arc::new(Notify::new());
    let mut stalls = Vec::new();
    for vm in vms {
        for disk in state.durable_disks(vm)? {
            stalls.push(disk.stall_at(aim, Arc::clone(&sprung)).map_err(|e| e.vm(vm.as_str()))?);
        }
    }
    frames.send(&Reply::Done, None).await?;
    let mut process = None;
    tokio::select! {
        () = wait_for_hangup(frames, &mut process) => return Ok(()),
        () = sprung.notified() => frames.send(&Reply::Done, None).await?,
    }
    wait_for_hangup(frames, &mut process).await;
    Ok(())
}

/// Ends the outages when the caller ends its side of the connection.
async fn serve_outages(
    frames: &mut Frames,
    state: &Arc<HolderState>,
    outages: Vec<(Name, OutageState)>,
) -> Result<()> {
    if frames.send(&Reply::Done, None).await.is_ok() {
        wait_for_hangup(frames, &mut None).await;
    }
    let mut outcome = Ok(());
    for (vm, away) in outages {
        let ended = state.end_outage(&vm, away).await;
        // The caller may not read the reply any more.
        outcome = outcome.and(ended.inspect_err(|error| {
            log::warn!("cannot end the outage of {vm}: {}", error.report());
        }));
    }
    outcome
}

/// Captures frames until the caller ends its side of the connection. Returns the counts.
async fn capture(
    frames: &mut Frames,
    state: &HolderState,
    place: (Option<&Name>, Option<&Name>),
) -> Result<Reply> {
    let mut capture = state.capture(place, take_attached_fd(frames)?).await?;
    let mut process = None;
    let failed = match frames.send(&Reply::Done, None).await {
        Ok(()) => tokio::select! {
            () = wait_for_hangup(frames, &mut process) => None,
            failed = capture.failed() => Some(failed),
        },
        Err(_) => None,
    };
    let outcome = match failed {
        None => capture.stop().await,
        Some(failed) => Err(failed),
    };
    let CaptureTotals { frames, lost } =
        outcome.map_err(|e| Error::new(ErrorKind::Io, "cannot write the capture").source(e))?;
    Ok(Reply::Captured { frames, lost })
}
