//! Translates messages for a holder (the process that runs a cluster's VMs and network) that speaks protocol 1, so that
//! VMs which were started before an upgrade can still be listed, reached and stopped. Nothing here does I/O.
//!
//! Two releases, named here by their commits, use that protocol number, with different messages:
//!
//! - The messages of 0d87953 are a subset of the current ones, so only the number has to change.
//! - The messages of 1d7dc80 have a different form. Only requests that list, connect to or stop VMs are translated.
//!
//! The client first sends [`status_request`], which both understand, and the reply shows which release it is.

use serde_json::{Value, json};

use super::message::{Envelope, MemberAction, Request, SocketKind};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::fault::FaultKind;
use crate::model::machine::NetworkKind;
use crate::store::format::fill;

/// The status request, which both releases understand.
pub(super) fn status_request() -> Value {
    in_protocol_1(json!({ "op": "status" }))
}

/// Marks a request as belonging to protocol 1.
fn in_protocol_1(mut request: Value) -> Value {
    request["protocol"] = 1.into();
    request["version"] = env!("CARGO_PKG_VERSION").into();
    request
}

/// Converts the reply to [`status_request`] to the current form, by adding the fields that 1d7dc80 does not send.
pub(super) fn upgrade_status_reply(mut reply: Value) -> Value {
    let unconfined = "the holder is of an earlier release";
    let defaults = json!({
        "network": NetworkKind::Kernel, "filters": false, "unconfined": unconfined, "landlock": false,
    });
    if let Some(status) = reply.get_mut("status") {
        fill(status, &defaults);
    }
    reply
}

/// Translates a request for the holder whose unmodified reply to [`status_request`] was `status_reply`. If that holder
/// cannot carry out the request, the error tells the user to restart the VMs.
pub(super) fn downgrade_request(envelope: &Envelope, status_reply: &Value) -> Result<Value> {
    // Only the later of the two releases reports the kind of its network.
    let is_0d87953 = status_reply["status"].get("network").is_some();
    if is_0d87953 && !is_newer_than_0d87953(&envelope.request) {
        return Ok(in_protocol_1(json!(envelope)));
    }

    // The holder is from 1d7dc80, or the request is too new for both releases and ends in the last arm.
    let translated = match &envelope.request {
        Request::Act { vm, action: MemberAction::Stop { grace } } if grace.is_zero() => {
            json!({ "op": "kill", "vm": vm })
        }
        Request::Act { vm, action: MemberAction::Stop { grace } } => {
            let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
            json!({ "op": "stop", "vm": vm, "grace_ms": grace_ms })
        }
        Request::Connect { vm, port, kind: SocketKind::Tcp } => {
            json!({ "op": "connect", "vm": vm, "port": port })
        }
        _ => return Err(restart_needed(status_reply)),
    };
    Ok(in_protocol_1(translated))
}

/// Whether the request uses a disk or power feature that was added after 0d87953.
///
/// The disk faults must be caught here: that holder would ignore their unknown fields, and report success without
/// injecting them. An unknown request is rejected by the holder anyway, so listing one only gives a better hint.
fn is_newer_than_0d87953(request: &Request) -> bool {
    match request {
        Request::Fault { fault: FaultKind::Disk { disk, .. }, .. } => {
            disk.flush_delay.is_some() || disk.fails_once() || disk.bad_sector.is_some()
        }
        Request::PowerCut { .. }
        | Request::Record { .. }
        | Request::StallFlush { .. }
        | Request::FlushSizes { .. } => true,
        _ => false,
    }
}

/// The error for a request that the old holder cannot carry out. Its hint lists the VMs that must be stopped.
fn restart_needed(status_reply: &Value) -> Error {
    let mut running_vms: Vec<&str> = Vec::new();
    for member in status_reply["status"]["members"].as_array().into_iter().flatten() {
        if member["running"] == true {
            running_vms.extend(member["vm"].as_str());
        }
    }

    let message = "an earlier release of fleetbox is running this cluster's VMs";
    Error::new(ErrorKind::ProtocolMismatch, message)
        .hint(format!("`fleetbox down {}`, then start them again", running_vms.join(" ")))
}
