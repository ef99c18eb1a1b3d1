//! Labels, a breakpoint, and files that come back.

use fleetbox::{Cluster, Result};

#[fleetbox::test(vms = ["web", "db"])]
async fn a_report_comes_back(nodes: Cluster) -> Result<()> {
    let web = &nodes["web"];
    web.ssh("mkdir /tmp/out; getent hosts db >/tmp/out/names.log").await?;
    web.breakpoint().await; // in a terminal, the test waits here for `fleetbox resume`

    let reports = tempfile::tempdir()?;
    let files = web.collect_files("/tmp/out", &[".log"], &reports).await?;
    assert!(std::fs::read_to_string(&files[0])?.starts_with(&nodes["db"].address().to_string()));
    web.collect_coverage("/tmp/out").await?; // does nothing without `cargo llvm-cov`
    Ok(())
}
