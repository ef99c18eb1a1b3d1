//! Tests a cluster by injecting faults while clients use it, in the style of Jepsen.
//!
//! There are two front ends. With `fault_search`, the user writes the workload and the check in Rust. With
//! `fault_test`, the user only supplies shell commands, and fleetbox supplies the clients, scenarios and checkers.
//!
//! # Terms
//!
//! - A *plan* is a schedule of faults, such as partitions and power cuts. To *heal* a fault is to undo it.
//! - A *run* executes one plan on its own *fork*, a copy of the cluster that is restored from a snapshot.
//! - A *server* is the program under test on one member of the cluster.
//! - An *operation* is one client request. It is *acknowledged* if it succeeds, *failed* if it definitely had no
//!   effect, and otherwise has an *unknown* outcome.
//! - A run's *history* records when each operation and each fault began and ended.
//! - A run *fails* if it shows a bug, and is *inconclusive* if it shows none but has tested too little to count as a
//!   pass. A *finding* is a failed run that has been stored for the user.
//! - A *control* is an experiment with a known result, which checks that the test itself works.
//!
//! # The path of a search
//!
//! 1. A front end passes its `settings` and plans to `explore`, together with a function that runs one plan and returns
//!    a `run_result`. `parallel` spreads the runs over the hosts.
//! 2. Each run gets a cluster from `forks`, and records what happens in a `history`. In a fault test, the checkers in
//!    `check` look for anomalies in that history.
//! 3. `servers` starts, kills and watches the servers, through a connection to the cluster `agent` in each VM.
//!    `server_state` interprets the agent's events, `replies` parses client replies, and `fork_clock` aligns the
//!    clocks of a fork's members.
//! 4. If a run fails, `explore` stores the finding (`page`, `plot`), and tries to reproduce it with `smaller` plans.
//! 5. The user gets a `report`, which `text` formats.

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
mod plot;
mod replies;
mod report;
mod run_result;
mod server_state;
mod servers;
mod settings;
mod smaller;
mod text;

pub use self::fault_search::FaultSearch;
pub use self::fault_test::{Availability, FaultScenario, FaultTest};
pub use self::history::{History, Operation};
pub use self::report::{
    Anomaly, FailingPlan, SearchCoverage, SearchOutcome, SearchReport, SearchWarning,
    SearchWarningKind,
};
