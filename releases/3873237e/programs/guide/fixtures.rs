//! Fixtures: directories of the host in the guest.

use fleetbox::{Fixture, Vm};

pub(crate) async fn example() -> fleetbox::Result<()> {
    let tools = Fixture::new("tests/files/tools", "/opt/tools").preserve_modes();
    let vm = Vm::builder("web")
        .fixture("tests/files/site", "/srv/site")
        .fixtures([tools])
        .start()
        .await?;
    vm.ssh("/opt/tools/check-site /srv/site").await?;
    vm.destroy().await
}
