//! Fixtures: directories of the host in the guest.

use fleetbox::{Fixture, Vm};

async fn example() -> fleetbox::Result<()> {
    let tools = Fixture::new("target/debug", "/opt/tools").preserve_modes();
    let vm =
        Vm::builder("web").fixture("tests/site", "/srv/site").fixtures([tools]).start().await?;
    vm.ssh("/opt/tools/server --root /srv/site --check").await?;
    vm.destroy().await
}
