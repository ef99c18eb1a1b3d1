//! Makes a fork look freshly restarted to each check, as it would be after a power cut. Some programs only run their
//! recovery if the boot ID has changed.
//!
//! A boot takes far longer than a check. So unless the test asks for real boots, the agent only imitates one: it mounts
//! a file with a new boot ID over the kernel's (`guest/crash/restart.py`). It also watches whether the check reads
//! something that a real boot would have changed, so that the report can say where the imitation may fall short.
//!
//! A *fork* is a copy of the VM, restored from a snapshot, in which the user's check runs. The *agent* is the crash
//! test's helper in that guest.

use std::cell::Cell;
use std::time::Duration;

use serde::Deserialize;

use super::agent::{AGENT_TIMEOUT, AgentRequest, CrashAgent};
use super::settings::CheckSettings;
use crate::api::vm::Vm;
use crate::base::error::Result;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Shorter than the usual timeout for a request, because the check may have stopped or killed the agent.
const END_TIMEOUT: Duration = Duration::from_mins(1);

/// The agent's answer to [`AgentRequest::EndRestart`].
#[derive(Deserialize)]
struct RestartSummary {
    /// Whether a process has read the kernel's own boot ID, through a `/proc` without the agent's file. `None` if the
    /// guest's kernel cannot tell.
    has_read_real_boot_id: Option<bool>,
}

/// What the setup has left in the guest's memory, and a real boot would remove. Checks may rely on it, so an imitated
/// restart keeps it.
#[derive(Default, Deserialize)]
pub(super) struct VolatileState {
    /// One of the files in `/run` and `/dev/shm`.
    file: Option<String>,
    has_ipc_object: bool,
}

/// Restarts the forks of one crash test, and remembers what its checks were seen to read.
pub(super) struct Restarts<'a> {
    settings: &'a CheckSettings,
    reads_logs: Cell<bool>,
    reads_real_boot_id: Cell<bool>,
    /// Set if the agent could not tell whether a check has read the real boot ID.
    may_read_real_boot_id: Cell<bool>,
}

impl<'a> Restarts<'a> {
    pub(super) fn new(settings: &'a CheckSettings) -> Self {
        Self {
            settings,
            reads_logs: Cell::new(false),
            reads_real_boot_id: Cell::new(false),
            may_read_real_boot_id: Cell::new(false),
        }
    }

    /// Whether a check has read the system's logs. From then on, each check needs a new fork with a restarted journal:
    /// a used fork has the lines of earlier checks, and journald keeps the old boot ID until it restarts.
    pub(super) fn reads_logs(&self) -> bool {
        self.reads_logs.get()
    }

    pub(super) fn note_log_read(&self) {
        self.reads_logs.set(true);
    }

    /// Reboots the VM and replaces its agent, or gives the VM a new boot ID until [`Restarts::end`].
    pub(super) async fn begin(&self, vm: &Vm, agent: &mut CrashAgent) -> Result<()> {
        if self.settings.real_boots {
            Box::pin(vm.reboot()).await?;
            *agent = CrashAgent::start(vm, self.settings).await?;
            return Ok(());
        }

        let request = AgentRequest::BeginRestart { restarts_journal: self.reads_logs() };
        agent.ask(request, AGENT_TIMEOUT).await.map_err(|e| {
            e.within("cannot give the guest a new boot ID")
                .hint("use --real-boots, which reboots the guest before each check")
        })
    }

    /// Restores the kernel's boot ID, and notes what the check has read. This must come before a health check, which
    /// would mistake the new boot ID for a reboot.
    pub(super) async fn end(&self, vm: &Vm, agent: &mut CrashAgent) {
        if self.settings.real_boots {
            return;
        }

        match agent.ask::<RestartSummary>(AgentRequest::EndRestart, END_TIMEOUT).await {
            Ok(summary) => match summary.has_read_real_boot_id {
                Some(false) => {}
                Some(true) => self.reads_real_boot_id.set(true),
                None => self.may_read_real_boot_id.set(true),
            },
            Err(e) => {
                // The check may have killed the agent, which is no reason to end the test. Assume that the check has
                // read everything: that only costs a new fork for each state and a caveat in the report.
                log::info!("the agent cannot tell what the check has read: {}", e.report());
                self.note_log_read();
                self.may_read_real_boot_id.set(true);

                // Remove the new boot ID without the agent. If this fails too, the guest has rebooted or is dead, and
                // the health check deals with both.
                let mut unmount = vm.command("umount");
                unmount.args(["-l", BOOT_ID]).sudo().prefer_agent().timeout(END_TIMEOUT);
                drop(unmount.output().await);
            }
        }
        if agent.has_seen_log_read() {
            self.note_log_read();
        }
    }

    /// Describes the effects of a real boot that could have mattered to the checks, but were not imitated.
    pub(super) fn blind_spots(&self, left_by_setup: &VolatileState) -> Vec<String> {
        if self.settings.real_boots {
            return Vec::new();
        }

        let mut effects = Vec::new();
        let own_proc = "a new boot ID for a program with a /proc of its own, as in a container";
        if self.reads_real_boot_id.get() {
            effects.push(own_proc.to_owned());
        } else if self.may_read_real_boot_id.get() {
            effects.push(format!("{own_proc}, if there is one"));
        }
        if let Some(path) = &left_by_setup.file {
            let shown = format!("{path:.200}");
            effects.push(format!("the loss of the setup's files in memory, such as {shown:?}"));
        }
        if left_by_setup.has_ipc_object {
            effects.push("the loss of the setup's System V IPC objects".to_owned());
        }
        effects.iter().map(|effect| format!("{effect}; --real-boots tests that")).collect()
    }
}
