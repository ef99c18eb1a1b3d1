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
use crate::model::spec::Name;
use crate::ssh::agent::{AgentDial, AgentTarget};
use crate::ssh::keys::KeyKind;
use crate::ssh::{Session, SshTarget};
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
    let agent = AgentTarget {
        state: record.agent,
        guest_address: record.address,
        dial: agent_dial(client.clone(), vm.clone(), watch.clone()),
    };
    let target = SshTarget {
        agent,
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
    let clock = Arc::new(SleepCorrection { target: target.clone(), file });
    let mut target = target;
    target.dial = Arc::new({
        let clock = clock.clone();
        move |port| {
            let clock = clock.clone();
            Box::pin(async move { (clock.apply().await.dial)(port).await })
        }
    });
    target.agent.dial = Arc::new(move || {
        let clock = clock.clone();
        Box::pin(async move { (clock.apply().await.agent.dial)().await })
    });
    Ok(Session::new(target))
}

fn agent_dial(client: Client, vm: Name, watch: Option<Arc<FoundWatch>>) -> AgentDial {
    Arc::new(move || {
        let client = client.clone();
        let vm = vm.clone();
        let watch = watch.clone();
        Box::pin(async move {
            if let Some(watch) = watch {
                watch.begin().await;
            }
            client.connect_agent(&vm).await
        })
    })
}

/// Makes the first connection after a sleep of the host find the guest's clock set.
struct SleepCorrection {
    /// It dials without this correction.
    target: SshTarget,
    file: PathBuf,
}

impl SleepCorrection {
    /// Sets the clock if the host has slept, and returns the target to dial afterwards.
    async fn apply(&self) -> &SshTarget {
        let target = &self.target;
        if let Some(slept_s) = host_sleep::seconds_slept_since_last_call(&self.file)
            && let Err(e) = host_sleep::catch_up(Session::new(target.clone()), slept_s).await
        {
            // A guest that is still booting has the host's time.
            log::info!("the clock of {} is not set after a sleep: {}", target.vm, e.report());
        }
        target
    }
}
