//! The recipe that configures a guest at its first boot.

use fleetbox::Vm;

#[fleetbox::test(
    image = "debian-12-storage",
    memory_mib = 512,
    timezone = "Asia/Tokyo",
    locale = "C.UTF-8",
    user_data = "#cloud-config\nusers: [{name: alice}]",
    file("/etc/motd", "welcome"),
    run_once = "cp /etc/motd ~alice/"
)]
#[ignore = "needs an image with tzdata"]
async fn the_guest_is_configured(vm: Vm) -> fleetbox::Result<()> {
    assert_eq!(
        vm.ssh("echo $LANG $(date +%Z) $(sudo cat ~alice/motd)").await?,
        "C.UTF-8 JST welcome"
    );
    Ok(())
}
