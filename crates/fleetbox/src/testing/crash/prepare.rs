//! Owns the first step of a crash test: the new disk, its file system, and the user's setup.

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
    pub agent: CrashAgent,
    pub layout: DiskLayout,
    pub left_by_setup: VolatileState,
}

/// Leaves the disk unmounted, with the files that the setup wrote, and the agent ready for a snapshot.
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
    // An earlier crash test in this VM has left the disk mounted.
    agent.ask::<()>(AgentRequest::Release, AGENT_TIMEOUT).await.map_err(|e| {
        e.within(format!("{mount_point} is still in use"))
            .hint("stop the processes left by the earlier crash test, or use another VM")
    })?;

    let adopt = settings.disk_role != DiskRole::Empty;
    if container::is_tested(settings) {
        container::detach_from_systemd(vm).await?;
    }
    if adopt {
        agent.ask::<()>(AgentRequest::ClaimMountPoint, AGENT_TIMEOUT).await.map_err(|e| {
            Error::refused(
                format!("cannot use {mount_point} as the mount point"),
                "choose the program's data directory, and stop its service first (--prepare 'sudo systemctl stop NAME')",
            )
            .source(e)
        })?;
    }
    let will_fill = test.io_faults.contains(&IoFault::Full);
    let format = AgentRequest::Format { user: vm.record().user.clone(), adopt, will_fill };
    let layout: DiskLayout = agent.ask(format, test.workload_timeout.max(AGENT_TIMEOUT)).await.map_err(|e| {
        let package = match test.file_system {
            FileSystem::Ext4 => "e2fsprogs",
            FileSystem::Xfs => "xfsprogs",
            FileSystem::Btrfs => "btrfs-progs",
        };
        e.within(format!("cannot create {} at {mount_point}", test.file_system)).hint(format!(
            "check that the guest has the package {package}, that the mount options are valid, and that the disk is \
             at least 300M and large enough for the directory's files"
        ))
    })?;

    test.progress.say("running the setup");
    let setup = async {
        container::start(settings, vm).await?;
        setup.await?;
        container::stop(settings, vm).await
    };
    run_step(test, "the setup", Box::pin(setup)).await?;
    let other_mounts: Vec<String> = match agent.ask(AgentRequest::OtherMounts, AGENT_TIMEOUT).await
    {
        // The setup may reboot the guest, or end its logins.
        Err(e) if e.kind() == ErrorKind::ConnectionLost => {
            agent = CrashAgent::start(vm, settings).await?;
            agent.ask(AgentRequest::OtherMounts, AGENT_TIMEOUT).await?
        }
        answer => answer?,
    };
    if let Some(other) = other_mounts.first() {
        return Err(Error::refused(
            format!("the setup has also mounted the recorded disk at {other:.200}"),
            "make that directory the mount point (--mount-point), or mount it in the workload and in the check",
        ));
    }
    agent.ask::<()>(AgentRequest::Release, test.workload_timeout.max(AGENT_TIMEOUT)).await.map_err(|e| {
        e.within(format!("cannot unmount {mount_point} after the setup")).hint(
            "stop any processes that the setup starts; start servers in the workload, and again in the check",
        )
    })?;
    let left_by_setup = agent.ask(AgentRequest::VolatileState, AGENT_TIMEOUT).await?;
    agent.ask::<()>(AgentRequest::ListenForForks, AGENT_TIMEOUT).await?;
    Ok(PreparedDisk { agent, layout: layout.sorted(), left_by_setup })
}

/// Runs the user's setup or workload within its timeout.
pub(super) async fn run_step(
    test: &CrashTest,
    what: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    match tokio::time::timeout(test.workload_timeout, work).await {
        Ok(done) => done.map_err(|e| e.within(format!("{what} failed"))),
        Err(_) => Err(Error::new(ErrorKind::TimedOut, overdue(what, test.workload_timeout))
            .hint("start servers in the background, or raise the workload's timeout")),
    }
}
