//! Tests the VMMs that other hosts use. The suites `qemus` and `vz-modes` provide them.

use fleetbox::{Backend, Cluster, Progress, Result, Stage, Vm};

use crate::conformance::shapes::small;
use crate::conformance::{booted, greets};
use crate::unique;

#[tokio::test]
#[ignore = "boots"]
async fn qemu_boots_and_forks_a_cluster_without_a_warning() -> Result<()> {
    let nodes = Cluster::builder(unique("qemu")).size(2).every(small).backend(Backend::Qemu);
    let nodes = nodes.ephemeral(true).start().await?;
    let snapshot = nodes[1].snapshot(&unique("qemu")).await?;
    let fork = snapshot.fork(unique("fork"))?.ephemeral(true).start().await?;
    greets(&nodes[0], &[nodes[1].name()]).await?;
    for vm in [&nodes[0], &nodes[1], &fork] {
        assert!(!booted(vm));
        let log = std::fs::read_to_string(vm.console_path().with_file_name("vmm.log")).unwrap();
        assert_eq!(log.lines().count(), 1, "more than the command line: {log}");
    }
    fork.destroy().await?;
    nodes.destroy().await?;
    snapshot.remove()
}

#[tokio::test]
#[ignore = "needs a monitor that refuses a save or a restore"]
async fn a_refusal_costs_one_boot_and_is_remembered() -> Result<()> {
    // An earlier run has left its memory under another key.
    let mark = unique("fleetbox.mark=run");
    for is_first in [true, false] {
        let (sender, events) = std::sync::mpsc::channel();
        let vm = small(Vm::builder(unique("refused"))).kernel_args(&mark).ephemeral(true);
        let vm = vm.on_progress(move |event| drop(sender.send(event))).start().await?;
        let events: Vec<_> = events.try_iter().collect();
        assert!(booted(&vm) && format!("{events:?}").contains("this Mac does not"), "{events:?}");
        assert_eq!(
            events.iter().any(|event| matches!(event, Progress::Begin(Stage::Golden))),
            is_first
        );
        vm.destroy().await?;
    }
    Ok(())
}

/// Programs pass these futures to `tokio::spawn`. The compiler does the checking.
#[test]
fn calls_on_a_host_pool_can_move_between_threads() -> Result<()> {
    use fleetbox::{Arch, Host, ImageRecipe, images};
    fn assert_send(_: impl Send) {}
    let host = Host::from_env()?;
    assert_send((
        Host::connect(""),
        host.find(""),
        host.find_cluster(""),
        host.find_snapshot(""),
        host.resolve(""),
    ));
    assert_send((
        host.list(),
        host.snapshots(),
        host.images(),
        host.unusable(),
        host.prune(),
        host.check(),
    ));
    assert_send((
        images::pull("", Arch::host(), drop),
        images::refresh("", Arch::host(), drop),
        images::remove("", false),
    ));
    assert_send(images::import("".as_ref(), "", Arch::host(), drop));
    assert_send(images::build("", Arch::host(), images::BuildOptions::default(), drop));
    assert_send(ImageRecipe::from("").build());
    Ok(())
}
