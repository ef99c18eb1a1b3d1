//! The first stage of a crash test: attaches a new disk to the VM, creates its file system, and runs the user's setup.
//!
//! The VM is saved right afterwards, and its forks later replace the disk's content with crash states. So this stage
//! must leave the disk unmounted, with nothing of it cached in the guest's kernel.
//!
//! A *fork* is a copy restored from that snapshot. A *crash state* is one of the disk contents that a power cut could
//! leave. The *agent* is the crash test's helper in the guest.

use super::agent::{AGENT_TIMEOUT, AgentRequest, CrashAgent};
use super::layout::DiskLayout;
use super::restart::VolatileState;
use super::settings::{CheckSettings, DiskRole};
use super::{CrashTest, DISK_NAME, FileSystem, container};
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::IoFault;
use crate::model::disk::Disk;
use crate::testing::trial::overdue;

pub(super) struct PreparedDisk {
    /// The crash agent in the user's VM.
    pub agent: CrashAgent,
    pub layout: DiskLayout,
    pub left_by_setup: VolatileState,
}

/// Creates the disk and runs the setup on it. Afterwards the disk is unmounted, and the agent is ready for a snapshot.
pub(super) async fn prepare(
    test: &CrashTest,
    settings: &CheckSettings,
    vm: &Vm,
    setup: impl Future<Output = Result<()>>,
) -> Result<PreparedDisk> {
    let mount_point = settings.mount_point();
    test.progress.say(&format!("creating the {} file system at {mount_point}", test.file_system));
    vm.attach_disk(Disk::blank(DISK_NAME, &test.size).durable()).await?;
    let mut agent = CrashAgent::start(vm, settings).await?;

    // An earlier crash test in this VM may have left the disk mounted.
    agent.ask::<()>(AgentRequest::Release, AGENT_TIMEOUT).await.map_err(|e| {
        e.within(format!("{mount_point} is still in use"))
            .hint("stop the processes left by the earlier crash test, or use another VM")
    })?;
    if container::is_tested(settings) {
        container::detach_from_systemd(vm).await?;
    }
    let layout = create_file_system(test, settings, vm, &mut agent).await?;

    test.progress.say("running the setup");
    let setup = async {
        container::start(settings, vm).await?;
        setup.await?;
        container::stop(settings, vm).await
    };
    run_step(test, "the setup", Box::pin(setup)).await?;

    let answer = agent.ask(AgentRequest::OtherMounts, AGENT_TIMEOUT).await;
    let other_mounts: Vec<String> = match answer {
        // The agent is gone if the setup has rebooted the guest or ended its logins.
        Err(e) if e.kind() == ErrorKind::ConnectionLost => {
            agent = CrashAgent::start(vm, settings).await?;
            agent.ask(AgentRequest::OtherMounts, AGENT_TIMEOUT).await?
        }
        answer => answer?,
    };
    // All mounts of the disk are removed next, and only the mount point is mounted again for the workload and the
    // check.
    if let Some(other) = other_mounts.first() {
        return Err(Error::refused(
            format!("the setup has also mounted the recorded disk at {other:.200}"),
            "make that directory the mount point (--mount-point), or mount it in the workload and in the check",
        ));
    }

    // Unmounting writes back whatever the setup has left in the cache, so a user who allows a long setup gets as long
    // for this. A short workload timeout must not cut it below the agent's usual time.
    let unmount_timeout = test.workload_timeout.max(AGENT_TIMEOUT);
    agent.ask::<()>(AgentRequest::Release, unmount_timeout).await.map_err(|e| {
        e.within(format!("cannot unmount {mount_point} after the setup")).hint(
            "stop any processes that the setup starts; start servers in the workload, and again in the check",
        )
    })?;

    // By default, checks only get an imitated reboot, which keeps the setup's files in `/run` and the like. The report
    // mentions them.
    let left_by_setup = agent.ask(AgentRequest::VolatileState, AGENT_TIMEOUT).await?;
    // Each fork inherits a copy of this agent, and reconnecting to it is faster than starting a new one.
    agent.ask::<()>(AgentRequest::ListenForForks, AGENT_TIMEOUT).await?;
    Ok(PreparedDisk { agent, layout: layout.sorted(), left_by_setup })
}

/// Formats and mounts the disk, and returns the layout of the new file system.
async fn create_file_system(
    test: &CrashTest,
    settings: &CheckSettings,
    vm: &Vm,
    agent: &mut CrashAgent,
) -> Result<DiskLayout> {
    let mount_point = settings.mount_point();

    // A disk that replaces an existing directory adopts the directory's files, so nothing may be using them.
    let adopt = settings.disk_role != DiskRole::Empty;
    if adopt {
        agent.ask::<()>(AgentRequest::ClaimMountPoint, AGENT_TIMEOUT).await.map_err(|e| {
            Error::refused(
                format!("cannot use {mount_point} as the mount point"),
                "choose the program's data directory, and stop its service first (--prepare 'sudo systemctl stop NAME')",
            )
            .source(e)
        })?;
    }

    // For a test with a full disk, ext4 must reserve no blocks for root, or it would be full at different times for
    // different users.
    let will_fill = test.io_faults.contains(&IoFault::Full);
    let request = AgentRequest::Format { user: vm.record().user.clone(), adopt, will_fill };
    // Formatting includes copying the adopted files, so it also gets the user's timeout if that is longer.
    let timeout = test.workload_timeout.max(AGENT_TIMEOUT);
    agent.ask(request, timeout).await.map_err(|e| {
        let package = match test.file_system {
            FileSystem::Ext4 => "e2fsprogs",
            FileSystem::Xfs => "xfsprogs",
            FileSystem::Btrfs => "btrfs-progs",
        };
        e.within(format!("cannot create {} at {mount_point}", test.file_system)).hint(format!(
            "check that the guest has the package {package}, that the mount options are valid, and that the disk is \
             at least 300M and large enough for the directory's files"
        ))
    })
}

/// Runs the user's setup or workload within its timeout. `step_name` identifies it in errors.
pub(super) async fn run_step(
    test: &CrashTest,
    step_name: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    match tokio::time::timeout(test.workload_timeout, work).await {
        Ok(result) => result.map_err(|e| e.within(format!("{step_name} failed"))),
        Err(_) => Err(Error::new(ErrorKind::TimedOut, overdue(step_name, test.workload_timeout))
            .hint("start servers in the background, or raise the workload's timeout")),
    }
}
