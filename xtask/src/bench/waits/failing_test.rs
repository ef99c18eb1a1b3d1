//! A test with three VMs that fails. It prints the seconds from its failure to its end.
//!
//! This file is also compiled as a program of the release that it is compared with, so it may only use that API.

use std::io::Write;
use std::time::Instant;

use fleetbox::Cluster;
use fleetbox::testing::Test;

/// Waits until a fork's helper has ended. It tidies up within ten seconds of the start, whatever the test does then.
pub(crate) const AFTER_TIDYING: &str =
    "while grep -qsa '[-]I.-S' /proc/*/cmdline; do sleep 1; done";

pub(crate) fn main() -> std::io::Result<()> {
    let test = Test::new("bench::failing_test").vm(|vm| vm.cpus(1).memory_mib(1024));
    let outcome = test.run(async |cluster: Cluster| {
        for vm in cluster.vms() {
            vm.ssh(AFTER_TIDYING).await.expect("the guest answers");
        }
        Err(Instant::now())
    });
    let failed_at = outcome.err().ok_or_else(|| std::io::Error::other("the test was skipped"))?;
    writeln!(std::io::stdout(), "{}", failed_at.elapsed().as_secs_f64())
}
