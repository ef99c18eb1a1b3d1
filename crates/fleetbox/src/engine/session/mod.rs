//! Creates the `Session` through which commands reach a VM on this host, over SSH or through the guest agent.
//!
//! The `ssh` layer knows nothing about the state directory or about holders, the processes that run clusters. This file
//! supplies what it needs: the keys, and the *dial* functions that ask the holder for a connection into the cluster's
//! network. A session calls them lazily.
//!
//! Before each dial, `host_sleep` corrects the guest's clock if the host was suspended. While a command runs, `panic`
//! lets the session detect a kernel panic. `numbered` lets a caller on another host refer to a session.

mod host_sleep;
pub(super) mod numbered;
mod panic;

use std::path::PathBuf;
use std::sync::Arc;

use self::panic::ConsolePanics;
use super::held::UnheldVmWatch;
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

/// Returns a running VM's record and a session to it. This reuses `existing`, which a caller in this process may have.
pub(super) fn record_and_session(
    paths: &Paths,
    vm: &VmId,
    existing: Option<&Session>,
) -> Result<(VmRecord, Session)> {
    let Some(record) = VmRecord::read(&paths.member(vm))? else {
        return Err(Error::not_running(vm.name.as_str()));
    };
    if let Some(existing) = existing {
        return Ok((record, existing.clone()));
    }
    let client = Client::new(paths.cluster(&vm.cluster).socket());
    let new_session = session(paths, &record, &client)?;
    Ok((record, new_session))
}

/// Creates a session for a VM in this state directory, without connecting yet.
pub(super) fn session(paths: &Paths, record: &VmRecord, client: &Client) -> Result<Session> {
    session_with(paths, record, client, None, None)
}

/// Like [`session`], with two options.
///
/// `accel` is the VM's accelerator, such as KVM or TCG (emulation). The VM's record does not store it, so only the call
/// that has just booted the VM can pass it.
///
/// `watch` is for an *unheld* VM, one that this caller uses but does not keep running. It cuts the session's
/// connections when the VM or its holder ends. Each dial starts the watch first if necessary, so an unused session
/// costs nothing and no connection goes unwatched.
pub(super) fn session_with(
    paths: &Paths,
    record: &VmRecord,
    client: &Client,
    accel: Option<Accel>,
    watch: Option<Arc<UnheldVmWatch>>,
) -> Result<Session> {
    let member = paths.member(&record.id());
    let client = client.clone();
    let vm = record.name.clone();
    let agent = AgentTarget {
        state: record.agent,
        guest_address: record.address,
        dial: agent_dial(client.clone(), vm.clone(), watch.clone()),
    };
    // Only QEMU can emulate a processor. SSH prefers AES-GCM for a guest that is known to run natively, where it can
    // use the processor's AES instructions. Otherwise it prefers ChaCha20-Poly1305, which is faster under emulation.
    let is_native =
        record.backend != Backend::Qemu || accel.is_some_and(|accel| accel != Accel::Tcg);

    let mut target = SshTarget {
        agent,
        vm: record.label().to_string(),
        user: record.user.clone(),
        client_key: keys::installation_key(paths, KeyKind::of(&record.host_key))?,
        host_key: record.host_key.clone(),
        is_native,
        console: Some(Arc::new(ConsolePanics::new(member.console()))),
        dial: Arc::new(move |port| {
            let client = client.clone();
            let vm = vm.clone();
            let watch = watch.clone();
            Box::pin(async move {
                if let Some(watch) = watch {
                    watch.begin().await;
                }
                client.connect_tcp(&vm, port).await
            })
        }),
    };
    // Only a guest with its own clock can fall behind the host.
    if record.backend.capabilities().clock {
        add_sleep_correction(&mut target, member.host_slept());
    }
    Ok(Session::new(target))
}

fn agent_dial(client: Client, vm: Name, watch: Option<Arc<UnheldVmWatch>>) -> AgentDial {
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

/// Wraps both dial functions, so that the first connection after a host sleep finds the guest's clock corrected.
fn add_sleep_correction(target: &mut SshTarget, state_file: PathBuf) {
    // Correcting the clock needs a connection of its own. It uses a copy of the unwrapped target, so that it does not
    // trigger itself.
    let correction = Arc::new(SleepCorrection { plain_target: target.clone(), state_file });

    let ssh_correction = correction.clone();
    target.dial = Arc::new(move |port| {
        let correction = ssh_correction.clone();
        Box::pin(async move {
            correction.apply().await;
            (correction.plain_target.dial)(port).await
        })
    });
    target.agent.dial = Arc::new(move || {
        let correction = correction.clone();
        Box::pin(async move {
            correction.apply().await;
            (correction.plain_target.agent.dial)().await
        })
    });
}

struct SleepCorrection {
    /// The target with its original dial functions.
    plain_target: SshTarget,
    /// Stores how long the host had slept at the last check.
    state_file: PathBuf,
}

impl SleepCorrection {
    /// Advances the guest's clock if the host has slept since the last check.
    async fn apply(&self) {
        let Some(slept_s) = host_sleep::seconds_slept_since_last_call(&self.state_file) else {
            return;
        };
        let target = &self.plain_target;
        if let Err(e) = host_sleep::catch_up(Session::new(target.clone()), slept_s).await {
            // This is not an error: a guest that is still booting cannot answer, but it has the host's time anyway.
            log::info!("the clock of {} is not set after a sleep: {}", target.vm, e.report());
        }
    }
}
