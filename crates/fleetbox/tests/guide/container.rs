//! The book's example of a container test.

use fleetbox::{Container, Vm, wait};

fn redis() -> Container {
    Container::new("redis:8")
        .command(["--appendonly", "yes", "--appendfsync", "always"])
        .health_check("redis-cli ping | grep PONG")
}

#[fleetbox::test(container = redis(), durable)]
async fn a_key_survives_a_power_cut(vm: Vm) -> fleetbox::Result<()> {
    vm.container().exec("redis-cli set answer 42").await?;
    vm.power_cycle().await?;
    vm.wait(wait::healthy()).await?;
    assert_eq!(vm.container().exec("redis-cli get answer").await?, "42");
    Ok(())
}
