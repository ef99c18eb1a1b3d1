//! A kernel module.

use fleetbox::Vm;

#[fleetbox::test(image = "debian-12-tools", fixture = "tests/files/module:/src/module")]
async fn the_module_loads_and_unloads(vm: Vm) -> fleetbox::Result<()> {
    // The fixture is read-only, so build in a writable copy.
    vm.ssh("cp -r --no-preserve=mode /src/module /tmp/").await?;
    vm.ssh("make -C /lib/modules/$(uname -r)/build M=/tmp/module").await?;
    vm.ssh("sudo insmod /tmp/module/shiny.ko").await?;
    assert!(vm.ssh("sudo dmesg").await?.contains("shiny: hello"));
    vm.ssh("sudo rmmod shiny").await?;
    Ok(())
}
