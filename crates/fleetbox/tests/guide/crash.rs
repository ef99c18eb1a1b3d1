//! The book's example of a crash test.

use fleetbox::Vm;
use fleetbox::testing::CrashTest;

#[fleetbox::test(disk_slots = 1)]
async fn a_saved_file_stays(vm: Vm) -> fleetbox::Result<()> {
    let report = CrashTest::new().strict(true).run_all(
        &vm,
        async |vm| vm.ssh("echo old > /data/file").await.map(drop),
        async |vm, marks| {
            vm.ssh("cd /data && echo new > next && sync next && mv next file && sync .").await?;
            marks.add("saved").await
        },
        async |vm, marks| {
            let text = vm.ssh("cat /data/file").await?;
            assert!(text == "new" || (text == "old" && marks.is_empty()), "it has {text:?}");
            Ok(())
        },
    );
    report.await?.assert_passed();
    Ok(())
}
