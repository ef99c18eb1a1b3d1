//! A kernel module.

use fleetbox::{ImageRecipe, Vm};

#[fleetbox::test(image = "module-base", fixture = "module:/src/module")]
async fn the_module_loads_and_unloads(vm: Vm) -> fleetbox::Result<()> {
    vm.ssh("cp -r /src/module /tmp/ && make -C /lib/modules/$(uname -r)/build M=/tmp/module")
        .await?;
    vm.ssh("sudo insmod /tmp/module/shiny.ko").await?;
    assert!(vm.ssh("sudo dmesg").await?.contains("shiny: hello"));
    vm.ssh("sudo rmmod shiny").await?;
    Ok(())
}

/// Run this once, or use `fleetbox image build -f FILE --as module-base`.
async fn module_base() -> fleetbox::Result<()> {
    ImageRecipe::from("debian-12")
        // The archive has the headers of its own kernel, which is newer than the image's.
        .run("apt-get update && apt-get install -y build-essential linux-image-cloud-amd64 linux-headers-cloud-amd64")
        .name("module-base")
        .build()
        .await?;
    Ok(())
}
