//! Tests device servers that are installed outside `/usr`. No guest boots.

use std::os::unix::fs::PermissionsExt;

use fleetbox::{Backend, Result, Vm};

use crate::conformance::shapes::SMALL_IMAGE;
use crate::require::can_boot_x86;
use crate::unique;

#[tokio::test]
async fn a_device_server_that_misses_files_is_named_with_a_hint_that_works() -> Result<()> {
    if !can_boot_x86().await {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let loader = dir.path().join("loader");
    std::fs::copy("/bin/sh", &loader)?;
    let swtpm = dir.path().join("swtpm");
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let script = "echo \"$0: error while loading shared libraries: libtpms\" >&2; exit 127";
    std::fs::write(&swtpm, format!("#!{}\n{script}\n", loader.display()))?;
    std::fs::set_permissions(&swtpm, std::fs::Permissions::from_mode(0o755))?;
    for shows_loader in [false, true] {
        let mut test = crate::child::test("device_servers::with_a_broken_swtpm");
        test.env("PATH", &path);
        test.envs(shows_loader.then_some(("FLEETBOX_MONITOR_FILES", &loader)));
        let said = String::from_utf8_lossy(&test.output()?.stderr).into_owned();
        assert!(said.lines().next().unwrap().ends_with("/swtpm"), "{said}");
        let hint = said.lines().find(|line| line.starts_with("hint: ")).expect(&said);
        assert!(hint.contains("FLEETBOX_MONITOR_FILES"), "{said}");
        // Only following the hint lets the program run far enough to print this.
        assert_eq!(said.contains("libtpms"), shows_loader, "{said}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "another test runs it with a swtpm of its own"]
async fn with_a_broken_swtpm() {
    let vm = Vm::builder(unique("swtpm")).image(*SMALL_IMAGE).memory_mib(256).ephemeral(true);
    let error = vm.backend(Backend::Qemu).tpm(true).start().await.unwrap_err();
    eprintln!("{}\n{}", error.message(), error.report());
}
