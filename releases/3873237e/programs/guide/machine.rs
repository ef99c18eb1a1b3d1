//! A machine without the attribute.

use fleetbox::Vm;

pub(crate) async fn example() -> fleetbox::Result<()> {
    let vm = Vm::builder("web").image("debian-12").cpus(2).memory_mib(2048).start().await?;
    println!("{} runs {}", vm.name(), vm.ssh("uname -r").await?);
    vm.stop().await?; // the disk stays
    vm.destroy().await // the disk is deleted
}
