//! A guest that is not trusted.

use std::time::Duration;

use fleetbox::Vm;

#[fleetbox::test(memory_mib = 1024, egress = "deny")]
async fn a_sample_runs_without_a_network(vm: Vm) -> fleetbox::Result<()> {
    vm.copy_to("tests/files/sample", "/tmp/").await?;
    let ran = vm.command("/tmp/sample").timeout(Duration::from_mins(1)).output().await?;
    println!("{}", fleetbox::harmless(&ran.stdout));
    assert!(!ran.status.success(), "it reached its owner");
    Ok(())
}
