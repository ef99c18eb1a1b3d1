//! The recipe that saves a dump of a crashed kernel.

use fleetbox::Vm;

#[fleetbox::test(memory_mib = 1024, requires(debug), allow_health = "(?i)sysrq|panic|call trace")]
async fn a_crash_leaves_a_dump(vm: Vm) -> fleetbox::Result<()> {
    let mut console = vm.console();
    // Your module would do this. The command never ends.
    let mut crash = vm.shell("echo c >/proc/sysrq-trigger");
    tokio::select! {
        ended = crash.sudo().run() => panic!("the kernel lives: {ended:?}"),
        seen = console.expect("end Kernel panic") => assert!(seen?.contains("sysrq_handle_crash")),
    }

    let core = tempfile::tempdir()?;
    vm.dump_memory(core.path().join("vmcore")).await?;
    assert!(core.path().join("vmcore").metadata()?.len() > 1000 << 20);
    vm.power_cut().await
}
