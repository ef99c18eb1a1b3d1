//! Tests with the attribute `#[fleetbox::test]`.

use fleetbox::{Cluster, Vm};

#[fleetbox::test(memory_mib = 1024, timeout = "10m")]
async fn the_kernel_has_loop_devices(vm: Vm) -> fleetbox::Result<()> {
    vm.ssh("sudo modprobe loop").await?;
    assert!(vm.ssh("cat /proc/devices").await?.contains("loop"));
    Ok(())
}

#[fleetbox::test(memory_mib = 1024)]
async fn the_web_server_finds_its_database(web: Vm, db: Vm) -> fleetbox::Result<()> {
    assert_eq!(web.ssh("getent hosts db | cut -d ' ' -f 1").await?, db.address().to_string());
    Ok(())
}

#[fleetbox::test(vms = 5, memory_mib = 1024, requires(netem))]
async fn all_five_answer(nodes: Cluster) -> fleetbox::Result<()> {
    for node in &nodes {
        assert_eq!(node.ssh("hostname").await?, node.label());
    }
    Ok(())
}
