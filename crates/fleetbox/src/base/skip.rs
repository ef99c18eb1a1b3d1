//! Owns the line that reports why a test did not run. It must only exist in tests.

use std::io::Write;

use crate::Backend;

/// Writes around the test harness's capture, which hides the output of tests that pass. libtest cannot report a test
/// as skipped, so `./check` counts these lines.
pub(crate) fn skipped(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // The harness captures `eprintln`.
    let mut stderr = std::io::stderr();
    writeln!(stderr, "{test} skipped: {}", reason.trim()).unwrap();
}

/// Skips a test that needs a program which `./check` installs. A run that requires QEMU has it, so there the test fails.
pub(crate) fn missing(program: &str) {
    unless_required(Backend::Qemu, &format!("{program} is not installed"));
}

/// Skips a test, or fails it if `FLEETBOX_REQUIRE` names the backend.
pub(crate) fn unless_required(backend: Backend, reason: &str) {
    let is_required = crate::testing::required(backend).unwrap();
    assert!(!is_required, "FLEETBOX_REQUIRE names {backend}, but {reason}");
    skipped(reason);
}
