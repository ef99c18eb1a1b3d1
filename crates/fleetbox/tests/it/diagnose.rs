//! Tests failed boots: a real guest is broken from inside and booted again, and the error must name the cause.

use std::time::{Duration, Instant};

use fleetbox::{Backend, BootCause, ErrorKind, Result, Stage, Vm, VmBuilder};

use crate::conformance::shapes::SMALL_IMAGE;
use crate::require::{can_boot, can_boot_x86};
use crate::unique;

/// The time limit of each boot, which fails by itself soon after its end. An emulated guest that booted beside four others
/// on two cores was seen to need more than 230 s until its login prompt.
const PATIENCE: Duration = Duration::from_mins(8);

async fn is_told(cause: BootCause, breaking: &str) -> Result<()> {
    is_told_on(Vm::builder(unique("broken")).image(*SMALL_IMAGE).cpus(1), cause, breaking).await
}

/// Breaks a guest's disk and boots the guest again. The error must name the cause, long before the timeout.
async fn is_told_on(vm: VmBuilder, cause: BootCause, breaking: &str) -> Result<()> {
    if !can_boot().await {
        return Ok(());
    }
    let vm = vm.memory_mib(crate::MEMORY_MIB).warm(true).start().await?;
    // Without its disk the shell may never exit.
    vm.shell(format!("{breaking}; sync")).sudo().timeout(Duration::from_mins(5)).output().await?;
    vm.power_cut().await?;
    let began = Instant::now();
    let outcome = Vm::builder(vm.name()).timeout(PATIENCE).start().await;
    vm.destroy().await?;
    assert!(began.elapsed() < PATIENCE * 3 / 4, "the start waited for its timeout: {outcome:?}");
    let error = outcome.expect_err("a broken guest booted");
    eprintln!("{}\n", error.report());
    assert_eq!(error.kind(), ErrorKind::BootFailed, "{error:?}");
    assert_eq!(error.report().matches("hint: ").count(), 1, "{}", error.report());
    assert_eq!(error.causes().len(), 1, "{}", error.report());
    assert!(!error.detail_text().unwrap().contains("^["), "{}", error.report());
    let report = error.boot_report().expect("a boot that fails has a report").clone();
    assert!(report.stages.iter().any(|stage| stage.stage == Stage::Kernel), "{report}");
    assert!(!error.boot_console().unwrap_or_default().is_empty());
    assert_eq!(report.cause, Some(cause), "{}", error.report());
    Ok(())
}

#[tokio::test]
async fn a_panic_is_told_long_before_the_time_is_up() -> Result<()> {
    // This boot ends early, so a small guest would not make up for the boot of its own golden snapshot.
    is_told_on(Vm::builder(unique("broken")), BootCause::Panic, "ln -sf /bin/false /sbin/init")
        .await
}

#[tokio::test]
async fn too_little_memory_is_told() -> Result<()> {
    if !can_boot().await {
        return Ok(());
    }
    let outcome = Vm::builder(unique("small"))
        .image(*SMALL_IMAGE)
        .memory_mib(128)
        .ephemeral(true)
        .timeout(PATIENCE)
        .start()
        .await;
    let error = outcome.expect_err("the guest booted with too little memory");
    eprintln!("{}\n", error.report());
    assert_eq!(error.boot_report().unwrap().cause, Some(BootCause::OutOfMemory), "{error:?}");
    Ok(())
}

/// A kernel whose first instructions stop the processor: `cli; hlt; jmp -3`, where a boot loader enters it
/// (Documentation/arch/x86/boot.rst).
fn mute_kernel() -> Vec<u8> {
    let mut kernel = vec![0; 8192];
    let mut put = |at: usize, bytes: &[u8]| kernel[at..at + bytes.len()].copy_from_slice(bytes);
    put(0x1f1, &[1]); // setup_sects
    put(0x1fe, &[0x55, 0xaa]); // boot_flag
    put(0x200, b"\xeb\x66HdrS\x0c\x02"); // jump to 0x268, header, version 2.12
    put(0x211, &[1]); // loadflags: LOADED_HIGH
    put(0x214, &0x0010_0000_u32.to_le_bytes()); // code32_start
    put(0x22c, &0x7fff_ffff_u32.to_le_bytes()); // initrd_addr_max
    put(0x238, &2047_u32.to_le_bytes()); // cmdline_size
    put(0x268, &[0xfa, 0xf4, 0xeb, 0xfd]);
    kernel
}

#[tokio::test]
async fn a_guest_that_says_nothing_is_told() -> Result<()> {
    if !can_boot_x86().await {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let tree = dir.path().join("tree");
    let image = dir.path().join("mute.raw");
    std::fs::create_dir_all(tree.join("boot"))?;
    std::fs::create_dir_all(tree.join("etc"))?;
    std::fs::write(tree.join("etc/os-release"), "ID=mute\n")?;
    std::fs::write(tree.join("boot/vmlinuz-1"), mute_kernel())?;
    #[expect(clippy::disallowed_methods, reason = "the test makes an image with the host's tools")]
    let made = std::process::Command::new("/usr/sbin/mke2fs")
        .args(["-q", "-t", "ext4", "-d"])
        .args([&tree, &image])
        .arg("16M")
        .output()?;
    assert!(made.status.success(), "{made:?}");
    let vm = Vm::builder(unique("mute")).backend(Backend::Qemu).image(image.to_str().unwrap());
    let outcome = vm.ephemeral(true).timeout(Duration::from_secs(15)).start().await;
    let error = outcome.expect_err("a kernel that does nothing booted");
    eprintln!("{}\n", error.report());
    assert_eq!(error.kind(), ErrorKind::BootFailed, "{error:?}");
    assert_eq!(error.boot_report().unwrap().cause, Some(BootCause::Silent), "{error:?}");
    assert!(error.hint_text().unwrap().contains("console="), "{error:?}");
    Ok(())
}

#[fleetbox::test]
async fn a_boot_that_goes_well_is_reported_too(vm: Vm) -> Result<()> {
    let report = vm.boot_report().await?;
    assert!(report.restored, "{report}");
    let stages: Vec<Stage> = report.stages.iter().map(|stage| stage.stage).collect();
    assert!(stages.contains(&Stage::Init) && stages.contains(&Stage::Ssh), "{report}");
    assert!(!report.units.is_empty() && report.cause.is_none(), "{report}");
    vm.ssh("sudo chmod a-x /usr/bin/systemctl").await?;
    vm.boot_report().await.expect_err("an unanswered question is not an empty report");
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_root_that_is_not_there_is_told() -> Result<()> {
        let zap = "dd if=/dev/zero of=/dev/vda bs=512 count=34 oflag=direct; \
                   dd if=/dev/zero of=/dev/vda bs=512 count=34 oflag=direct seek=$(( $(cat /sys/block/vda/size) - 34 ))";
        is_told(BootCause::NoRootDevice, zap).await
    }

    #[tokio::test]
    async fn an_emergency_shell_is_told() -> Result<()> {
        let line = "UUID=dead-beef /mnt ext4 defaults,x-systemd.device-timeout=1s 0 2";
        is_told(BootCause::EmergencyShell, &format!("echo '{line}' >> /etc/fstab")).await
    }

    #[tokio::test]
    async fn a_cloud_init_that_fails_is_told() -> Result<()> {
        let fail = "printf '#!/bin/sh\\nexit 1\\n' > /usr/bin/cloud-init; rm -f /home/*/.ssh/authorized_keys";
        is_told(BootCause::CloudInit, fail).await
    }

    #[tokio::test]
    async fn an_image_without_cloud_init_is_told() -> Result<()> {
        let remove = "rm -rf /usr/bin/cloud-init /lib/systemd/system/cloud-* /home/*/.ssh \
                      /lib/systemd/system-generators/cloud-init-generator";
        is_told(BootCause::NoCloudInit, remove).await
    }

    #[tokio::test]
    async fn a_missing_shell_is_told() -> Result<()> {
        // sshd refuses users whose shell does not exist.
        let gone = "sed -i 's,/bin/bash$,/bin/gone,' /etc/passwd";
        is_told(BootCause::LoginRefused, gone).await
    }

    #[tokio::test]
    async fn a_guest_without_an_address_is_told() -> Result<()> {
        let cut = "echo 'network: {config: disabled}' > /etc/cloud/cloud.cfg.d/99-none.cfg; \
                   rm -rf /etc/netplan/* /run/systemd/network/* /etc/systemd/network/* /etc/network/interfaces.d/*";
        is_told(BootCause::NoAddress, cut).await
    }

    #[tokio::test]
    async fn an_sshd_that_is_down_is_told() -> Result<()> {
        is_told(BootCause::SshDown, "systemctl mask ssh.service ssh.socket").await
    }
}
