//! Stops and deletes VMs, even if other callers are still using them. The *holder* is the process that runs a cluster's
//! VMs, and `client` talks to it.

use std::time::Duration;

use crate::base::error::{ErrorKind, Result};
use crate::base::timeouts;
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::engine::session;
use crate::holder::cleanup;
use crate::model::record::{VmId, VmRecord};
use crate::model::spec::Name;
use crate::ssh::Command;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::{go_tool, lock, logs, optional};

/// How much new console output is searched for signs of a shutdown.
const SHUTDOWN_SCAN_BYTES: u64 = 1 << 20;

/// Cuts the VM's power and deletes it with its disks. Does nothing if the VM is already gone.
pub(crate) async fn destroy(cluster: &ClusterPaths, client: &Client, vm: &Name) -> Result<()> {
    // An earlier fleetbox, written in Go, shares the state directory. Its VMs are never modified.
    go_tool::refuse(&cluster.member(vm))?;
    // Starts hold this lock while they boot a member, so none can boot the VM between the power cut and the removal.
    let cluster_lock = match lock::lock(&cluster.lock(), || ()).await {
        // Without the directory there is nothing to destroy.
        Err(_) if !cluster.dir().exists() => return Ok(()),
        lock => lock?,
    };
    ignore_not_running(client.act(vm, MemberAction::POWER_CUT).await)?;
    optional::remove_dir_atomically(cluster.member(vm).dir())?;
    drop(cluster_lock);
    // If the holder exited while the cluster lock was held here, its cleanup was skipped.
    cleanup::sweep_if_free(cluster).map(drop)
}

/// Presses the power button, and cuts the power after the grace time. Does nothing if the VM is stopped.
pub(crate) async fn stop(paths: &Paths, vm: &VmId, grace: Duration) -> Result<()> {
    let client = Client::new(paths.cluster(&vm.cluster).socket());
    // The holder presses the button and enforces the grace time. A guest that ignores the button would wait out that
    // time and then lose power, so it is also asked from inside, unless the caller allows no time at all.
    let ssh_fallback = async {
        if let Err(e) = power_off_from_inside(paths, vm, &client, grace).await {
            log::debug!("{} was not asked to power off: {}", vm.name, e.report());
        }
        // Never finish: only the holder's reply shows that the VM has stopped.
        std::future::pending().await
    };
    // The fallback is polled first, so that it notes the console's length before the button is pressed.
    tokio::select! {
        biased;
        never = Box::pin(ssh_fallback), if !grace.is_zero() => never,
        stopped = client.act(&vm.name, MemberAction::Stop { grace }) => ignore_not_running(stopped),
    }
}

/// Shuts down a guest that ignores the power button. Some kernels have no driver for it, such as Debian's cloud kernel
/// for arm64, and a lean init does not listen for it.
async fn power_off_from_inside(
    paths: &Paths,
    vm: &VmId,
    client: &Client,
    grace: Duration,
) -> Result<()> {
    let member = paths.member(vm);
    let mut offset = member.console().metadata().map_or(0, |file| file.len());
    if let Some(record) = VmRecord::read(&member)?.filter(VmRecord::is_lean) {
        // A lean boot has a shell script as its init instead of systemd. That script powers off on SIGUSR2.
        let mut signal = Command::new(session::session(paths, &record, client)?, "sh");
        return signal.args(["-c", "kill -USR2 1"]).sudo().prefer_agent().output().await.map(drop);
    }
    // Give the button time to work. If it does, systemd prints "Stopping ..." lines on the console.
    tokio::time::sleep((grace / 10).min(timeouts::STOP_GRACE)).await;
    let console =
        logs::from(&member.console(), &mut offset, SHUTDOWN_SCAN_BYTES).unwrap_or_default();
    // The fake backend has no guest system in which to run `systemctl`.
    if memchr::memmem::find(&console, b"Stopping ").is_none()
        && let Some(record) = VmRecord::read(&member)?.filter(|it| it.backend.capabilities().guest)
    {
        let session = session::session(paths, &record, client)?;
        Command::new(session, "systemctl").arg("poweroff").sudo().prefer_agent().output().await?;
    }
    Ok(())
}

/// Treats a missing holder as success, since no VM can run without one.
fn ignore_not_running(stopped: Result<()>) -> Result<()> {
    match stopped {
        Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => Ok(()),
        stopped => stopped,
    }
}
