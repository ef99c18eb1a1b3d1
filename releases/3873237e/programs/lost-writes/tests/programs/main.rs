//! Unchanged programs that lose acknowledged writes, each beside a setting or a version that does not.
//!
//! The suites `journeys`, `crash-modes` and `lost-writes` of `./check` build the images and run these tests.
//! With the published images,
//! `packages = ["sqlite3"]` in the attribute takes the place of such an image.

mod etcd;
mod git;
mod redis;
mod sentinel;
mod sqlite;

use fleetbox::testing::{CrashFailure, CrashFinding, CrashReport};

/// The failed check that a test expects.
fn found(report: CrashReport) -> CrashFinding {
    println!("{report}");
    let finding = report.finding.expect("no state fails");
    assert_eq!(finding.failure, CrashFailure::Check);
    finding
}

/// A control passes in all its states.
fn passed(report: CrashReport) {
    println!("{report}");
    report.assert_passed();
    assert_eq!((report.checked, report.unconfirmed), (report.states, 0));
}
