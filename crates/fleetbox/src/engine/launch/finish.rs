//! The last step of a start: waits until the guest of a running VMM is usable, and cleans up if it never is.

use super::boot::RunningVm;
use super::context::Launch;
use super::destroy::destroy;
use super::{agent, fixtures, ready, user_data};
use crate::base::error::{Error, Result};
use crate::control::client::Hold;
use crate::control::message::MemberAction;
use crate::engine::session;
use crate::engine::snapshot::given_up;
use crate::model::agent::{AgentState, Via};
use crate::model::record::VmRecord;
use crate::ssh::Session;
use crate::store::paths::SnapshotPaths;
use crate::store::whole::write_atomic;

/// Waits until the guest accepts a login, has mounted its fixtures, and has applied its user data.
///
/// `failed_restore` is a golden snapshot (a cached first boot) that an earlier attempt of this start could not restore,
/// with the error.
pub(super) async fn wait(
    launch: &Launch,
    running: RunningVm,
    failed_restore: Option<&(SnapshotPaths, Error)>,
) -> Result<(VmRecord, Session, Hold)> {
    let Launch { paths, request, cluster, client, progress, .. } = launch;
    let RunningVm { mut record, mut hold, accel, restored } = running;
    let mut session =
        session::session_with(paths, &record, client, accel, None)?.with_via(request.via);
    if record.spec.hardware.gdb {
        note_gdb_address(launch).await?;
    }
    let limit = ready::boot_timeout(request.timeout, accel)?;
    let console = cluster.member(&record.name).console();
    let guest = ready::AwaitedGuest {
        record: &record,
        session: &session,
        console: console.clone(),
        limit,
        restored,
        readiness: ready::Readiness::of(request, &record, restored),
    };
    // `accel` is `None` if this start only joined a VM that another start had booted. The steps below that test it are
    // left to that other start. A `restored` guest has not booted, so it skips the steps that check a boot.
    let mut ready = ready::wait(guest, &mut hold, progress).await;
    if ready.is_ok() && accel.is_some() && !restored {
        ready = fixtures::wait_until_mounted(&session, &record).await;
    }
    // Note now whether the boot itself has succeeded. A later failure, such as in the user data, is cleaned up
    // differently, and says nothing about `failed_restore`.
    let is_up = ready.is_ok();
    // A start that has joined waits for this too, because its caller must not get a half-configured guest either.
    if is_up && !restored {
        let timeout = limit.passed(&console);
        ready =
            user_data::wait_until_applied(launch, (&record, &session, &mut hold), timeout).await;
    }
    if ready.is_ok() && accel.is_some() && !restored && agent::cannot_run(&session).await {
        progress.note(
            "the guest cannot run the agent, so fleetbox uses SSH and sudo; its dmesg shows why",
        );
        record.set_agent(AgentState::CannotRun);
        record.write(&launch.member())?;
        session = session::session_with(paths, &record, client, accel, None)?;
        if request.via == Via::Agent {
            ready = record.agent.require();
        }
    }
    // This comes after the user data, which may reboot the guest into another kernel.
    if ready.is_ok() && accel.is_some() && record.backend.capabilities().guest {
        super::mount_notes::note_missing_mmap(&session, &record.spec, progress).await;
    }
    // The same VM came up with a cold boot, so the golden snapshot was at fault. Keep later starts from trying it.
    if is_up && let Some((golden, error)) = failed_restore {
        given_up::give_up(golden, error)?;
    }
    match ready {
        Ok(()) => Ok((record, session, hold)),
        // This start only joined the VM, so it leaves the VM running.
        Err(error) if accel.is_none() => Err(error),
        Err(error) => Err(clean_up_failed(launch, error, is_up).await),
    }
}

/// Stops or removes a VM that this start booted, unless the caller wants to inspect it. `is_up` means that the boot
/// succeeded and the user data failed.
async fn clean_up_failed(
    Launch { cluster, client, request, undo_log, .. }: &Launch,
    error: Error,
    is_up: bool,
) -> Error {
    let vm = &request.name;
    if request.keep_failed && client.act(vm, MemberAction::Detach).await.is_ok() {
        undo_log.keep_failed_vm(&cluster.member(vm));
        return error.hint(format!(
            "the VM is still running: inspect it with `fleetbox console {vm}` or `fleetbox dump {vm} FILE`, and \
             remove it with `fleetbox rm -f {vm}`"
        ));
    }
    // cloud-init tries each step once, so a second start would succeed without the steps that failed.
    if undo_log.is_first_boot() && is_up {
        if let Err(e) = destroy(cluster, client, vm).await {
            log::warn!("cannot remove {vm} after its failed start: {}", e.report());
        }
        return error;
    }
    // Dropping the hold (the connection that keeps the VM running) would also kill the VM, but it must be gone by the
    // time the caller sees the error. If the cluster's holder process does not reply, there is nothing left to kill.
    drop(client.act(vm, MemberAction::POWER_CUT).await);
    // The directory stays for its console log. The marker lets the next start recreate the VM with other options.
    if undo_log.is_first_boot()
        && let Err(e) = write_atomic(&cluster.member(vm).first_boot_failed(), b"")
    {
        log::debug!("{vm} keeps the options of its failed boot: {}", e.report());
    }
    error
}

/// Tells the user how to connect gdb to the VM.
async fn note_gdb_address(Launch { request, client, progress, .. }: &Launch) -> Result<()> {
    if let Some(address) =
        client.status().await?.running(&request.name).and_then(|member| member.gdb)
    {
        let place = if request.sent.is_some() { " on the VM's host" } else { "" };
        progress
            .note(format!("to debug the kernel{place}: gdb vmlinux -ex 'target remote {address}'"));
    }
    Ok(())
}
