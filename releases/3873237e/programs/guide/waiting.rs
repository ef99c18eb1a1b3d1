//! Waiting for conditions.

use std::time::Duration;

use fleetbox::Vm;
use fleetbox::wait::{all, any, boot_finished, command, console, file, http, journal, port, unit};

#[fleetbox::test(memory_mib = 1024)]
async fn conditions_come_true(vm: Vm) -> fleetbox::Result<()> {
    vm.wait(boot_finished()).await?;
    vm.ssh("sudo systemd-run -q --unit web python3 -m http.server 8080").await?;
    vm.wait(unit("web").active()).await?;
    vm.wait(http(8080, "/none").status(404)).within(Duration::from_mins(1)).await?;
    vm.wait(all([port(8080), file("/etc/hostname")])).await?;
    vm.wait(any([journal("Started .*http.server")?, console("panic")?])).await?;
    vm.wait(command("test $(nproc) -eq 2").succeeds()).await
}
