//! The events that a run logs besides its operations, faults and leaders, such as a server's exit or a timeout.
//!
//! An event only states what was observed. `fault_test/judge` decides what it means for the verdict.

use serde::Serialize;

use super::HistoryLog;
use crate::api::cluster::evidence::FaultEffect;

#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(rename_all = "snake_case")]
pub(in crate::testing::search) enum RunEvent {
    /// The cluster works, so the run may begin to inject faults.
    Settled,
    /// Restoring the cluster from its snapshot has changed it before any fault, for example its leader. The text says
    /// how.
    Disturbed(String),
    /// The run timed out while it waited for the cluster to reach a state. `why` is the message for the user.
    Stalled {
        awaited: AwaitedState,
        why: String,
    },
    /// The history has reached its size limit, which stops the run.
    HistoryFull,

    /// Whether the guests noticed a fault (`fault_test/witness.rs`).
    Effect {
        fault: String,
        effect: FaultEffect,
    },
    /// A fault could not be injected or healed.
    NotInjected(String),
    /// A fault began too late to overlap another one as planned.
    Late(String),
    /// A member missed this many writes while it was killed, isolated or powered off.
    Lag(usize),
    /// A fault with the end condition `--until writes=N` ended after fewer writes.
    TooFewWrites {
        fault: String,
        writes: usize,
        wanted: usize,
        /// The condition has no `--at-most` limit, so the run cannot pass without the writes.
        is_required: bool,
    },
    /// The test has corrupted a file in a guest on purpose.
    Damaged {
        path: String,
        description: String,
    },
    /// The user's command for a `run` step failed on a healthy cluster.
    StepFailed(String),
    /// This many members were restarted after they had caught up.
    Restarted(usize),
    /// Something that this run could not check, for the report's `not tested` lines.
    NotTested(String),

    /// A problem with this member's server, agent or client, which ends the run.
    Trouble {
        member: String,
        trouble: ServerTrouble,
    },
    /// A server has exited for a known reason, for example with an exit code that the test allows.
    ExplainedExit,
    /// One of a server's programs has ended without a known exit code, so it may have crashed.
    UnexplainedExit(String),
    /// The end of the output of a server that had trouble. It is logged separately at the end of the run, because the
    /// last lines from a systemd journal only arrive after the exit.
    LastWords {
        member: String,
        text: String,
    },

    /// The indexes of a round of *final reads*: reads without load, after the cluster has recovered from the faults.
    FinalReads(std::ops::Range<usize>),
    Health(GuestHealth),
    /// The user's own check failed.
    CheckFailed(String),
    CheckTimedOut(String),
    /// The servers' pending events and the guests' health have been collected, so the log is complete.
    End,
}

/// What a run was waiting for when it timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(rename_all = "snake_case")]
pub(in crate::testing::search) enum AwaitedState {
    /// The first successful writes and reads of a new cluster.
    Formation,
    /// Exactly one member that claims to be the leader.
    SingleLeader,
    /// A write during a fault that leaves a majority of the members able to communicate.
    MajorityWrite,
    /// Successful writes, reads or compare-and-set operations after the faults.
    Recovery,
    /// A write that needs the vote of a member that an earlier fault has hit (`fault_test/run/proof.rs`).
    BareMajorityWrite,
    /// Reads in a cluster that is allowed to stay down because its members' files were damaged.
    ReadsAfterDamage,
}

/// A problem with a member's server, agent or client that ends the run. Each variant contains the message for the user.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(rename_all = "snake_case")]
pub(in crate::testing::search) enum ServerTrouble {
    /// The server died of a signal other than SIGHUP, SIGINT or SIGTERM.
    Crashed(String),
    /// The server ended unexpectedly in any other way. Unlike a crash, this may be a correct server's reaction to being
    /// restored from a snapshot, so it is not always a bug.
    Exited(String),
    /// The shell cannot find or execute the server, which is a mistake in the test.
    CannotRun(String),
    /// The cluster agent failed or stopped answering.
    AgentLost(String),
    /// A long-lived client has broken its protocol, so none of its replies can be trusted.
    BadClient(String),
}

/// The guests' health problems, with one formatted report for each category that has any. I/O errors and failed
/// systemd units are left out, because faults can cause them.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(in crate::testing::search) struct GuestHealth {
    /// Panics, oopses and `BUG`s, which fail the run.
    pub kernel_failures: Option<String>,
    /// Lesser kernel reports, such as a `WARNING`, which only cause a warning.
    pub kernel_reports: Option<String>,
    /// Processes that crashed or ran out of memory.
    pub crashes: Option<String>,
    /// Guests whose logs could not be read.
    pub unreadable: Option<String>,
}

impl HistoryLog {
    /// Whether the run got far enough to inject faults.
    pub(crate) fn has_settled(&self) -> bool {
        self.events.contains(&RunEvent::Settled)
    }

    /// Whether the run timed out while it waited for `state`.
    pub(crate) fn has_stalled(&self, state: AwaitedState) -> bool {
        self.events
            .iter()
            .any(|event| matches!(event, RunEvent::Stalled { awaited, .. } if *awaited == state))
    }

    /// Returns the logged troubles in order. If a server has exited, the end of its output is appended to the message.
    pub(crate) fn troubles(&self) -> impl Iterator<Item = ServerTrouble> {
        self.events.iter().filter_map(|event| {
            let RunEvent::Trouble { member, trouble } = event else { return None };
            let mut trouble = trouble.clone();
            if let ServerTrouble::Crashed(message)
            | ServerTrouble::Exited(message)
            | ServerTrouble::CannotRun(message) = &mut trouble
            {
                message.push_str(self.output_tail_of(member).unwrap_or_default());
            }
            Some(trouble)
        })
    }

    fn output_tail_of(&self, label: &str) -> Option<&str> {
        self.events.iter().rev().find_map(|event| match event {
            RunEvent::LastWords { member, text } if member == label => Some(text.as_str()),
            _ => None,
        })
    }
}
