//! A systemd unit.

use fleetbox::Vm;
use fleetbox::wait::{command, unit};

#[fleetbox::test(memory_mib = 1024, allow_health = "web\\.service")]
async fn the_service_is_started_again_when_it_dies(vm: Vm) -> fleetbox::Result<()> {
    vm.copy_to("tests/files/web.service", "/tmp/").await?;
    vm.ssh("sudo cp /tmp/web.service /etc/systemd/system/ && sudo systemctl enable --now web")
        .await?;
    vm.wait(unit("web").active()).await?;
    vm.ssh("sudo systemctl kill -s SEGV web").await?;
    vm.wait(command("systemctl show -p NRestarts web | grep -x NRestarts=1").succeeds()).await?;
    vm.wait(unit("web").active()).await
}
