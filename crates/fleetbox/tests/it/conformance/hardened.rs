//! Tests that the guest which `hardened.sh` configures really is hardened. `./check --part hardened` builds its image,
//! and runs this test and the scenarios of `commands` and `files` on it.

use std::path::Path;

use fleetbox::{Result, Vm};

use super::shapes::{FILES, any_system};

#[fleetbox::test(with = any_system)]
#[ignore = "needs the hardened image as CONFORMANCE_IMAGE"]
async fn the_system_is_hardened_and_has_its_fixture(vm: Vm) -> Result<()> {
    let modes = "cat /proc/sys/crypto/fips_enabled /sys/fs/selinux/enforce";
    assert_eq!(vm.ssh(modes).await?, "1\n1");
    assert!(vm.ssh_config(Path::new("/usr/bin/fleetbox"))?.contains("ecdsa-sha2-nistp256"));
    assert!(vm.ssh("/usr/bin/ls /none 2>&1 || true").await?.contains("nicht gefunden"));
    assert!(!vm.ssh("ls --version").await?.contains("GNU"));
    assert!(vm.ssh(&format!("cat {FILES}/web.service")).await?.contains("[Service]"));
    let context = vm.ssh(&format!("/usr/bin/stat -c %C {FILES}/web.service")).await?;
    assert!(context.contains(":usr_t:"), "{context}");
    Ok(())
}
