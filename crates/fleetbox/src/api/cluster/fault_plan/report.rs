//! The events that a running plan emits, and its final report of when each fault was actually active.

use std::time::Duration;

use super::{PlanKind, PlanStep};

/// A step that begins at least this far behind schedule is reported as late.
const LATE_THRESHOLD: Duration = Duration::from_secs(1);

/// The result of running a fault plan.
///
/// ```no_run
/// # async fn example(cluster: fleetbox::Cluster, plan: fleetbox::FaultPlan) -> fleetbox::Result<()> {
/// let report = cluster.run_plan(&plan).await?;
/// for outcome in report.late() {
///     println!("{} was {:?} late", outcome.step, outcome.delay());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PlanReport {
    /// The outcome of each fault, in the order of the plan.
    pub outcomes: Vec<PlanOutcome>,
    /// The time that the whole plan took.
    pub took: Duration,
}

/// When a planned fault was actually active.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PlanOutcome {
    /// The step of the plan.
    pub step: PlanStep,
    /// When the fault took effect, relative to the start of the run.
    pub began: Duration,
    /// When the fault was healed, relative to the start of the run. For a power cut, the member is responding again by
    /// this time.
    pub healed: Duration,
}

impl PlanReport {
    /// Returns the faults that started at least one second late. Each was also logged as a warning. File damage, and
    /// power cuts that are aimed at a flush or an acknowledgement, wait for the guest by design, and are not listed.
    pub fn late(&self) -> impl Iterator<Item = &PlanOutcome> {
        self.delayed().filter(|outcome| {
            let kind = outcome.step.fault.kind();
            !kind.is_aimed() && kind != PlanKind::Damage
        })
    }

    /// Like [`PlanReport::late`], but includes damage and aimed cuts. Their delay is expected, but a fault test must
    /// still check whether it made them miss a fault that they were meant to overlap.
    pub(crate) fn delayed(&self) -> impl Iterator<Item = &PlanOutcome> {
        self.outcomes.iter().filter(|outcome| outcome.delay() >= LATE_THRESHOLD)
    }
}

impl PlanOutcome {
    /// Returns how far behind schedule the fault took effect.
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.began.saturating_sub(self.step.at)
    }
}

/// An event that [`Cluster::run_plan_with`](crate::Cluster::run_plan_with) reports while the plan runs.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum PlanEvent {
    /// A fault is active.
    #[non_exhaustive]
    Began {
        /// The step of the plan.
        step: PlanStep,
        /// The time since the start of the run.
        at: Duration,
    },
    /// A fault is healed.
    #[non_exhaustive]
    Healed {
        /// The step of the plan.
        step: PlanStep,
        /// The time since the start of the run.
        at: Duration,
    },
}
