//! Cases on a matrix of images.

use fleetbox::{Result, Vm};
use rstest::rstest;

#[fleetbox::test(images = ["debian-12"])]
#[rstest]
async fn a_unit_is_active(vm: &Vm, #[values("ssh", "systemd-journald")] unit: &str) -> Result<()> {
    vm.wait(fleetbox::wait::unit(unit).active()).await
}
