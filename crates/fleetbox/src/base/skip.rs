//! Reports that a unit test was skipped because the host lacks something. This module is only compiled for tests.
//!
//! libtest cannot mark a running test as skipped. So the test prints a line and passes, and `./check` counts these
//! lines.

use std::io::Write;

use crate::Backend;

/// Prints the line that marks the current test as skipped. The test must then return.
pub(crate) fn skipped(reason: &str) {
    // libtest names each test's thread after the test.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");

    // libtest captures `eprintln!`, and hides the output of tests that pass. It does not capture direct writes.
    let mut stderr = std::io::stderr();
    writeln!(stderr, "{test} skipped: {}", reason.trim()).unwrap();
}

/// Skips a test because `program` is not installed. `./check` installs such programs for every run that requires QEMU,
/// so in those runs the test fails instead.
pub(crate) fn missing(program: &str) {
    unless_required(Backend::Qemu, &format!("{program} is not installed"));
}

/// Skips a test, or fails it if `FLEETBOX_REQUIRE` names the backend.
pub(crate) fn unless_required(backend: Backend, reason: &str) {
    let is_required = crate::testing::required(backend).unwrap();
    assert!(!is_required, "FLEETBOX_REQUIRE names {backend}, but {reason}");
    skipped(reason);
}
