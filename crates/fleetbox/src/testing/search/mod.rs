//! Searches for a fault plan that breaks a cluster. Two front ends share one engine.
//!
//! ```text
//! fault_search: the user's workload and check ──────┐            ┌─► forks: a new cluster for each run
//! fault_test: scenarios, clients, and check/ ───────┴─► explore ─┼─► smaller: shrinking
//!      └─► servers ─► agent ══ SSH ══► guest/cluster             └─► page: the stored finding
//! ```

mod agent;
pub(crate) mod check;
mod explore;
mod fault_search;
pub(crate) mod fault_test;
mod fork_clock;
mod forks;
#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
mod history;
mod page;
mod parallel;
mod replies;
mod report;
mod server_state;
mod servers;
mod smaller;
mod text;

pub use self::fault_search::FaultSearch;
pub use self::fault_test::{Availability, FaultScenario, FaultTest};
pub use self::history::{History, Operation};
pub use self::report::{
    Anomaly, FailingPlan, SearchCoverage, SearchOutcome, SearchReport, SearchWarning,
    SearchWarningKind,
};
