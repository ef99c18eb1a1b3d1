//! Records when each fault was active and which member was the leader, and formats both as a timeline for a finding.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::{EventTime, History, HistoryLog};
use crate::api::cluster::PlannedFault;

/// The period in which one fault was active.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(in crate::testing::search) struct FaultSpan {
    /// The fault as a plan file spells it, such as `isolate node-1`.
    pub text: String,
    pub began: EventTime,
    /// `None` while the fault is active.
    pub healed: Option<EventTime>,
    /// Why the test injected the fault, if it is not part of the plan.
    pub purpose: Option<String>,
}

/// A period in which a member claimed to be the leader each time it was asked. The periods of two members can overlap,
/// because an isolated leader may not know that it has been replaced.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(in crate::testing::search) struct LeaderSpan {
    pub member: Arc<str>,
    pub first_seen: Duration,
    pub last_seen: Duration,
    /// The member has since stopped claiming to lead, so its next claim starts a new span.
    is_over: bool,
}

impl History {
    /// Records that a fault is active. `purpose` explains a fault that is not part of the plan.
    pub(in crate::testing::search) fn fault_began(
        &self,
        fault: &PlannedFault,
        purpose: Option<&str>,
    ) {
        let mut log = self.log();
        let began = log.next_event_time();
        let purpose = purpose.map(str::to_owned);
        log.faults.push(FaultSpan { text: fault.to_string(), began, healed: None, purpose });
    }

    /// Ends the oldest active span of this fault. There can be several, because a plan may contain the same fault
    /// twice.
    pub(in crate::testing::search) fn fault_healed(&self, fault: &PlannedFault) {
        let text = fault.to_string();
        let mut log = self.log();
        let now = log.next_event_time();
        let active_span =
            log.faults.iter_mut().find(|span| span.healed.is_none() && span.text == text);
        if let Some(span) = active_span {
            span.healed = Some(now);
        }
    }

    /// Records whether the member claims to be the leader right now.
    pub(in crate::testing::search) fn note_leader(&self, member: &Arc<str>, is_leader: bool) {
        let now = self.elapsed();
        let leaders = &mut self.log().leaders;
        let latest_span = leaders.iter_mut().rfind(|span| span.member == *member);
        let open_span = latest_span.filter(|span| !span.is_over);
        match open_span {
            Some(span) if is_leader => span.last_seen = now,
            Some(span) => span.is_over = true,
            None if is_leader => {
                leaders.push(LeaderSpan {
                    member: member.clone(),
                    first_seen: now,
                    last_seen: now,
                    is_over: false,
                });
            }
            None => {}
        }
    }
}

impl HistoryLog {
    /// Returns the first leader span, and each span whose member differs from the previous span's member. A leader that
    /// misses one poll, or is elected again, starts a new span, but that is no change of leader.
    pub(crate) fn new_leaders(&self) -> impl Iterator<Item = &LeaderSpan> {
        self.leaders.chunk_by(|one, next| one.member == next.member).map(|spans| &spans[0])
    }

    /// Returns a line for each fault and each new leader, sorted by time. Unlike the plan, the lines show the actual
    /// times, and name members instead of roles.
    pub(crate) fn timeline(&self) -> Vec<String> {
        let seconds = |time: Duration| format!("{:.1}s", time.as_secs_f64());
        let mut lines_by_time = BTreeSet::new();

        for span in self.new_leaders() {
            let line = format!("{}  {} leads", seconds(span.first_seen), span.member);
            lines_by_time.insert((span.first_seen, line));
        }

        for FaultSpan { text, began, healed, purpose } in &self.faults {
            let end = match healed {
                Some(healed) => seconds(healed.time),
                None => "the end".to_owned(),
            };
            let purpose = purpose.as_ref().map_or_default(|purpose| format!(", {purpose}"));
            let line = format!("{} to {end}  {text}{purpose}", seconds(began.time));
            lines_by_time.insert((began.time, line));
        }

        lines_by_time.into_iter().map(|(_, line)| line).collect()
    }
}
