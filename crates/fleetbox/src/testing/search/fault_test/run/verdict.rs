//! Decides the verdict of a run from the facts about it. Nothing here does I/O.

use crate::base::error::Error;
use crate::testing::search::forks::ForkHealth;
use crate::testing::search::report::{Anomaly, RunFailure, SearchWarning, SearchWarningKind};
use crate::testing::search::server_state::ServerTrouble;

/// Why a run does not pass.
pub(in crate::testing::search::fault_test) enum RunStop {
    Failed(RunFailure),
    Inconclusive(SearchWarning),
    Error(Error),
}

impl RunStop {
    pub(super) fn inconclusive(
        kind: SearchWarningKind,
        message: impl Into<String>,
        hint: &str,
    ) -> Self {
        Self::Inconclusive(SearchWarning::new(kind, message, hint))
    }
}

impl From<Error> for RunStop {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

#[derive(Default)]
pub(super) struct RunFacts {
    pub health: ForkHealth,
    pub trouble: Option<ServerTrouble>,
    /// What the checker says about the history.
    pub anomaly: Option<RunStop>,
    /// Why the run ended early.
    pub stop: Option<RunStop>,
    pub unavailable: Option<RunFailure>,
    pub missed_faults: Vec<String>,
}

/// A run only passes if no fact speaks against it. A failure counts despite any doubt.
pub(super) fn decide(facts: RunFacts) -> Result<(), RunStop> {
    let crash = |why| RunStop::Failed(RunFailure::new(Anomaly::Crash, why));
    let unhealthy = |why| RunStop::Inconclusive(ForkHealth::warning(why));
    let trouble = facts.trouble.map(|trouble| match trouble {
        ServerTrouble::Crashed(why) => crash(why),
        ServerTrouble::CannotRun(why) => ServerTrouble::start_error(&why).into(),
        ServerTrouble::BadClient(why) => ServerTrouble::client_error(&why).into(),
        ServerTrouble::AgentLost(why) => unhealthy(why),
    });
    let missed = (!facts.missed_faults.is_empty()).then(|| {
        let hint = "stop whatever undoes the fault, such as a time daemon or a cron job, and let guests send to UDP port 1009";
        RunStop::inconclusive(SearchWarningKind::FaultNotApplied, facts.missed_faults.join("\n"), hint)
    });
    // Each of these may have caused the ones after it.
    let objections = [
        facts.health.kernel.map(RunStop::Failed),
        trouble,
        facts.health.crashes.map(crash),
        facts.anomaly,
        missed,
        facts.stop,
        facts.unavailable.map(RunStop::Failed),
        facts.health.unreadable.map(unhealthy),
    ];
    let mut doubt = None;
    for objection in objections.into_iter().flatten() {
        match objection {
            RunStop::Inconclusive(_) => _ = doubt.get_or_insert(objection),
            decisive => return Err(decisive),
        }
    }
    doubt.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(words: &str) -> &'static str {
        let failure = |kind| RunFailure::new(kind, String::new());
        let doubt = |kind| Some(RunStop::inconclusive(kind, "", ""));
        let mut facts = RunFacts::default();
        for word in words.split_whitespace() {
            match word {
                "oops" => facts.health.kernel = Some(failure(Anomaly::Kernel)),
                "segfault" => facts.health.crashes = Some(String::new()),
                "silent" => facts.health.unreadable = Some(String::new()),
                "exit" => facts.trouble = Some(ServerTrouble::Crashed(String::new())),
                "no-program" => facts.trouble = Some(ServerTrouble::CannotRun(String::new())),
                "no-agent" => facts.trouble = Some(ServerTrouble::AgentLost(String::new())),
                "lost" => facts.anomaly = Some(RunStop::Failed(failure(Anomaly::Lost))),
                "undecided" => facts.anomaly = doubt(SearchWarningKind::Unfinished),
                "stuck" => facts.stop = Some(RunStop::Failed(failure(Anomaly::NoRecovery))),
                "late" => facts.stop = doubt(SearchWarningKind::LateFault),
                "outage" => facts.unavailable = Some(failure(Anomaly::Unavailable)),
                "inert" => facts.missed_faults.push(String::new()),
                other => panic!("{other}"),
            }
        }
        match decide(facts) {
            Ok(()) => "passed",
            Err(RunStop::Failed(failure)) => failure.kind.as_str(),
            Err(RunStop::Inconclusive(why)) => why.kind.as_str(),
            Err(RunStop::Error(_)) => "error",
        }
    }

    #[test]
    fn the_likely_cause_is_reported_and_no_doubt_passes() {
        for (facts, expected) in [
            ("", "passed"),
            ("oops exit lost", "kernel"),
            ("exit lost stuck", "crash"),
            ("segfault lost", "crash"),
            ("no-program stuck", "error"),
            ("lost stuck outage", "lost"),
            ("stuck outage", "no_recovery"),
            ("outage late", "unavailable"),
            ("no-agent inert lost", "lost"),
            ("no-agent", "unhealthy_guest"),
            ("silent", "unhealthy_guest"),
            ("undecided", "unfinished"),
            ("inert", "fault_not_applied"),
            ("late", "late_fault"),
            // Only a late fault is tried again, which must not hide another doubt.
            ("late inert", "fault_not_applied"),
        ] {
            assert_eq!(verdict(facts), expected, "{facts}");
        }
    }
}
