//! Tests aarch64 guests, which a Mac with Apple silicon runs. Their image takes long to build on other processors, so
//! only `./check --part arm` runs these tests.

use fleetbox::{Arch, Backend, Result, Vm};

use crate::{MEMORY_MIB, unique};

async fn boots_and_forks(backend: Backend, console: &str) -> Result<()> {
    let builder = Vm::builder(unique("arm")).backend(backend).image("debian-12-arm");
    let builder = builder.arch(Arch::Aarch64).memory_mib(MEMORY_MIB);
    let vm = builder.ephemeral(true).start().await?;
    assert_eq!(vm.ssh("uname -m | tee /dev/shm/mark").await?, "aarch64");
    let consoles = vm.ssh("cat /sys/class/tty/console/active").await?;
    assert!(consoles.contains(console), "{consoles}");
    let snapshot = vm.snapshot(&unique("arm")).await?;
    let fork = snapshot.fork(unique("arm-fork"))?.ephemeral(true).start().await?;
    assert_eq!(fork.ssh("cat /dev/shm/mark; uname -n").await?, format!("aarch64\n{}", fork.name()));
    let mark = fork.health_mark().await?;
    fork.shell("python3 -c 'import ctypes; ctypes.string_at(0)'").output().await?;
    let findings = fork.health(&mark).await?;
    assert!(findings.iter().any(|it| it.ailment == fleetbox::Ailment::Segfault), "{findings:?}");
    // The cloud kernel has no driver for the power button.
    fork.stop_within(std::time::Duration::from_mins(3)).await?;
    assert!(String::from_utf8_lossy(&fork.console_log().await?).contains("Powering off"));
    fork.destroy().await?;
    vm.destroy().await?;
    snapshot.remove()
}

#[tokio::test]
#[ignore = "needs an image for aarch64"]
async fn a_guest_of_qemu_boots_and_forks() -> Result<()> {
    boots_and_forks(Backend::Qemu, "ttyAMA0").await
}

#[tokio::test]
#[ignore = "needs an image for aarch64, and a monitor for vz"]
async fn a_guest_of_vz_boots_and_forks() -> Result<()> {
    boots_and_forks(Backend::Vz, "hvc0").await
}
