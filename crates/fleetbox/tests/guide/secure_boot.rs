//! The recipe that tests Secure Boot. `tests/it/firmware.rs` builds its two images and calls it.

use fleetbox::{BootCause, Firmware, Vm};

pub(crate) async fn only_the_signed_image_boots(
    signed: &str,
    changed: &str,
) -> fleetbox::Result<()> {
    let vm = Vm::builder(format!("secure{}", std::process::id())).memory_mib(1024).ephemeral(true);
    let vm = vm.firmware(Firmware::SecureBoot).tpm(true);

    let good = vm.clone().image(signed).warm(true).start().await?;
    assert!(good.ssh("sudo dmesg").await?.contains("Secure boot enabled"));
    // The firmware has measured its keys into this register.
    assert_ne!(good.ssh("cat /sys/class/tpm/tpm0/pcr-sha256/7").await?, "0".repeat(64));
    good.destroy().await?;

    let error = vm.image(changed).start().await.unwrap_err();
    assert_eq!(error.boot_report().and_then(|boot| boot.cause), Some(BootCause::SecureBoot));
    Ok(())
}
