//! What a run of a fault test logs besides its operations, faults and leaders. These are observations; `fault_test/judge`
//! decides what they mean for the verdict.

use serde::Serialize;

use super::HistoryLog;
use crate::api::cluster::evidence::FaultEffect;

#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(rename_all = "snake_case")]
pub(in crate::testing::search) enum RunEvent {
    /// The cluster works, and its faults may begin.
    Settled,
    /// A fork behaves differently from the saved cluster. The text says how.
    Disturbed(String),
    /// The run has waited in vain.
    Stalled {
        awaited: AwaitedState,
        why: String,
    },
    HistoryFull,

    /// What the witness has seen of a fault.
    Effect {
        fault: String,
        effect: FaultEffect,
    },
    /// A fault could not be injected or healed.
    NotInjected(String),
    /// A fault began too late to overlap another one as planned.
    Late(String),
    /// A member has missed this many writes while a fault kept it away.
    Lag(usize),
    /// A fault has ended before its end condition came true.
    TooFewWrites {
        fault: String,
        writes: usize,
        wanted: usize,
        is_required: bool,
    },
    Damaged {
        path: String,
        description: String,
    },
    StepFailed(String),
    /// This many members were restarted after they had caught up.
    Restarted(usize),
    NotTested(String),

    Trouble {
        member: String,
        trouble: ServerTrouble,
    },
    /// A server has exited for a known reason.
    ExplainedExit,
    /// A program has ended, and nobody knows whether it crashed.
    UnexplainedExit(String),
    /// The end of a troubled server's output. A journal's last lines only arrive after the exit.
    LastWords {
        member: String,
        text: String,
    },

    /// The reads among these operations ran without load, after the cluster had recovered.
    FinalReads(std::ops::Range<usize>),
    Health(GuestHealth),
    CheckFailed(String),
    CheckTimedOut(String),
    /// Everything that the servers and guests had to say has been logged.
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(rename_all = "snake_case")]
pub(in crate::testing::search) enum AwaitedState {
    /// The first writes and reads.
    Formation,
    SingleLeader,
    /// A write during a fault that spares a majority.
    MajorityWrite,
    /// Writes, reads or compare-and-set after the faults.
    Recovery,
    /// A write whose majority must include a member that an earlier fault has hit.
    BareMajorityWrite,
    /// Reads in a cluster that may stay down because of its damaged members.
    ReadsAfterDamage,
}

/// Each of these ends a run.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(rename_all = "snake_case")]
pub(in crate::testing::search) enum ServerTrouble {
    /// A signal has ended the server, other than one that asks it to stop.
    Crashed(String),
    /// The server has ended in any other way.
    Exited(String),
    /// The shell cannot find or execute the server, which is a mistake in the test.
    CannotRun(String),
    AgentLost(String),
    /// A long-lived client has broken its protocol, so none of its replies can be trusted.
    BadClient(String),
}

/// The guests' health problems, except for I/O errors and failed units, which faults can cause.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(in crate::testing::search) struct GuestHealth {
    pub kernel_failures: Option<String>,
    /// The kernel reports that are not failures.
    pub kernel_reports: Option<String>,
    pub crashes: Option<String>,
    pub unreadable: Option<String>,
}

impl HistoryLog {
    pub(crate) fn has_settled(&self) -> bool {
        self.events.contains(&RunEvent::Settled)
    }

    pub(crate) fn has_stalled(&self, state: AwaitedState) -> bool {
        self.events
            .iter()
            .any(|it| matches!(it, RunEvent::Stalled { awaited, .. } if *awaited == state))
    }

    /// The servers' troubles in order. The message of an exit ends with that server's last words.
    pub(crate) fn troubles(&self) -> impl Iterator<Item = ServerTrouble> {
        self.events.iter().filter_map(|event| {
            let RunEvent::Trouble { member, trouble } = event else { return None };
            let mut trouble = trouble.clone();
            if let ServerTrouble::Crashed(why)
            | ServerTrouble::Exited(why)
            | ServerTrouble::CannotRun(why) = &mut trouble
            {
                why.extend(self.output_tail_of(member));
            }
            Some(trouble)
        })
    }

    fn output_tail_of(&self, server: &str) -> Option<&str> {
        self.events.iter().rev().find_map(|event| match event {
            RunEvent::LastWords { member, text } if member == server => Some(text.as_str()),
            _ => None,
        })
    }
}
