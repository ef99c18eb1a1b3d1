//! Owns the SSH session of a VM: its keys, and how its connections are dialled.

mod host_sleep;
pub(super) mod numbered;
mod panic;

use std::path::PathBuf;
use std::sync::Arc;

use self::panic::ConsolePanics;
use super::held::FoundWatch;
use crate::base::error::{Error, Result};
use crate::control::client::Client;
use crate::engine::keys;
use crate::model::machine::{Accel, Backend};
use crate::model::record::{VmId, VmRecord};
use crate::ssh::keys::KeyKind;
use crate::ssh::{Dial, Session, SshTarget};
use crate::store::paths::Paths;

/// The record of a running VM, and a session to it: that of a caller in this process, or a new one.
pub(super) fn reach(
    paths: &Paths,
    vm: &VmId,
    callers: Option<&Session>,
) -> Result<(VmRecord, Session)> {
    let record =
        VmRecord::read(&paths.member(vm))?.ok_or_else(|| Error::not_running(vm.name.as_str()))?;
    let client = Client::new(paths.cluster(&vm.cluster).socket());
    let session = callers.cloned().map_or_else(|| session(paths, &record, &client), Ok)?;
    Ok((record, session))
}

/// The SSH session of a VM of this state directory; nothing is dialled yet.
pub(super) fn session(paths: &Paths, record: &VmRecord, client: &Client) -> Result<Session> {
    session_with(paths, record, client, None, None)
}

/// `accel` is known to a start. `watch` is for a VM that the caller does not keep running.
pub(super) fn session_with(
    paths: &Paths,
    record: &VmRecord,
    client: &Client,
    accel: Option<Accel>,
    watch: Option<Arc<FoundWatch>>,
) -> Result<Session> {
    let (client, vm) = (client.clone(), record.name.clone());
    let target = SshTarget {
        vm: record.label().to_string(),
        user: record.user.clone(),
        client_key: keys::installation_key(paths, KeyKind::of(&record.host_key))?,
        host_key: record.host_key.clone(),
        is_native: record.backend != Backend::Qemu || accel.is_some_and(|it| it != Accel::Tcg),
        console: Some(Arc::new(ConsolePanics::new(paths.member(&record.id()).console()))),
        dial: Arc::new(move |port| {
            let (client, vm, watch) = (client.clone(), vm.clone(), watch.clone());
            Box::pin(async move {
                if let Some(watch) = watch {
                    watch.begin().await;
                }
                client.connect_tcp(&vm, port).await
            })
        }),
    };
    if !record.backend.capabilities().clock {
        return Ok(Session::new(target));
    }
    let file = paths.member(&record.id()).host_slept();
    Ok(Session::new(SshTarget { dial: after_sleep(target.clone(), file), ..target }))
}

/// Dials like the target. The first connection after a sleep of the host finds the guest's clock set.
fn after_sleep(target: SshTarget, file: PathBuf) -> Dial {
    Arc::new(move |port| {
        let (target, slept_s) = (target.clone(), host_sleep::since_last(&file));
        Box::pin(async move {
            if let Some(slept_s) = slept_s
                && let Err(e) = host_sleep::catch_up(Session::new(target.clone()), slept_s).await
            {
                // A guest that is still booting has the host's time.
                log::info!("the clock of {} is not set after a sleep: {}", target.vm, e.report());
            }
            (target.dial)(port).await
        })
    })
}
