//! Owns what differs on the wire for a holder of protocol 1. It must not do any I/O.
//!
//! Two releases have that number. The messages of 0d87953 are a part of today's. Those of 1d7dc80 have another form, and
//! only what lists, reaches and stops its VMs is translated.

use serde_json::{Value, json};

use super::message::{Envelope, MemberAction, Request, SocketKind};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::fault::FaultKind;
use crate::model::machine::NetworkKind;
use crate::store::format::fill;

/// The question that both releases answer. The answer tells them apart.
pub(super) fn status_request() -> Value {
    in_protocol_1(json!({ "op": "status" }))
}

fn in_protocol_1(mut request: Value) -> Value {
    request["protocol"] = 1.into();
    request["version"] = env!("CARGO_PKG_VERSION").into();
    request
}

/// Today's form of the answer to [`status_request`].
pub(super) fn upgrade_status_reply(mut status: Value) -> Value {
    let unconfined = "the holder is of an earlier release";
    let unknown = json!({
        "network": NetworkKind::Kernel, "filters": false, "unconfined": unconfined, "landlock": false,
    });
    if let Some(status) = status.get_mut("status") {
        fill(status, &unknown);
    }
    status
}

/// The request for the holder that gave that answer to [`status_request`].
pub(super) fn downgrade_request(envelope: &Envelope, status: &Value) -> Result<Value> {
    let is_newer = match &envelope.request {
        Request::Fault { fault: FaultKind::Disk { disk, .. }, .. } => {
            disk.flush_delay.is_some() || disk.fails_once() || disk.bad_sector.is_some()
        }
        request => matches!(
            request,
            Request::PowerCut { .. }
                | Request::Record { .. }
                | Request::StallFlush { .. }
                | Request::FlushSizes { .. }
        ),
    };
    if status["status"].get("network").is_some() && !is_newer {
        return Ok(in_protocol_1(json!(envelope)));
    }
    Ok(in_protocol_1(match &envelope.request {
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
        _ => {
            let members = status["status"]["members"].as_array().into_iter().flatten();
            let running = members.filter(|member| member["running"] == true);
            let names: Vec<_> = running.filter_map(|member| member["vm"].as_str()).collect();
            let message = "an earlier release of fleetbox is running this cluster's VMs";
            return Err(Error::new(ErrorKind::ProtocolMismatch, message)
                .hint(format!("`fleetbox down {}`, then start them again", names.join(" "))));
        }
    }))
}
