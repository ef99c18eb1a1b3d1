//! A fuzz target for the health check. It scans the same input as a guest's console, its journal and its kernel log.

use super::check::{AllowedHealth, health_report};
use super::guest::{GuestPosition, scan_answer};
use super::scan::{FINDINGS_MAX, HealthScan};
use super::{Finding, signs};
use crate::base::untrusted::console::assert_harmless;

pub(crate) fn logs(data: &[u8]) {
    let new_scan = || HealthScan::new("fuzz", AllowedHealth::default());
    let mut console = new_scan();
    for line in String::from_utf8_lossy(data).lines() {
        console.scan_line(line);
        if let Some((_, message)) = signs::recognize(line) {
            assert!(line.contains(message));
        }
    }
    check_end(console);

    // A guest's answer begins with its taint flags. The journal follows directly, and the kernel log in a section.
    for head in ["0\n", "0\n==> log <==\n"] {
        let mut scan = new_scan();
        scan_answer(&[head.as_bytes(), data].concat(), &GuestPosition::default(), &mut scan);
        check_end(scan);
    }
}

/// Checks that the text so far cannot hide a later kernel failure, or make the report unsafe to print.
fn check_end(mut scan: HealthScan) {
    scan.scan_line("[   99.000000] kernel BUG at mm/slub.c:1!");
    let findings = scan.findings();
    assert!(findings.iter().any(Finding::is_kernel_failure));
    assert!(findings.len() <= FINDINGS_MAX);
    assert_harmless(&health_report(&findings));
}
