//! Compares the shortcuts of crash tests with the slow, real thing, on the seeded workloads of `tests/files/crash/calls.c`.

use std::cell::RefCell;
use std::collections::BTreeSet;

use fleetbox::testing::{CrashModel, CrashTest, FileSystem};
use fleetbox::{Result, Via, Vm};

const WORKLOADS: usize = 200;
/// The workloads of a batch run one after the other in one recording, which saves most forks.
const BATCH: usize = 40;
const REAL_BOOTS_PER_BATCH: usize = 3;

/// Prints whatever a check could base its verdict on: the files, the boot ID, and the traces of earlier checks.
const OBSERVE: &str = r"cd /data; /usr/local/bin/calls digest
    grep -qf /var/tmp/first-boot /proc/sys/kernel/random/boot_id && echo same boot || echo new boot
    for trace in /run/trace /dev/shm/trace /var/tmp/trace; do [ ! -e $trace ] || echo found $trace; : >$trace; done";

struct Observed {
    workload_output: String,
    /// The distinct outputs of [`OBSERVE`] on the states that the test has checked.
    states: BTreeSet<String>,
}

async fn observe(vm: &Vm, test: CrashTest, mode: &str, first: usize) -> Result<Observed> {
    let as_root = async |vm: &Vm, line: &str| {
        Ok(vm.shell(line).sudo().via(Via::Agent).run().await?.stdout_text())
    };
    let setup = format!(
        "cd /data; /usr/local/bin/calls setup {first} {BATCH}; cat /proc/sys/kernel/random/boot_id >/var/tmp/first-boot"
    );
    let workload = format!("cd /data; /usr/local/bin/calls {mode} {first} {BATCH}");
    let seen = RefCell::new(BTreeSet::new());
    let workload_output = RefCell::default();
    let report = test.on_progress(|_| ()).run_all(
        vm,
        async |vm| as_root(vm, &setup).await.map(drop),
        async |vm, _| as_root(vm, &workload).await.map(|text| drop(workload_output.replace(text))),
        async |vm, _| {
            let output = as_root(vm, OBSERVE).await?;
            seen.borrow_mut().insert(output);
            Ok(())
        },
    );
    let report = report.await?;
    assert!(report.finding.is_none() && report.inconclusive.is_empty(), "{report}");
    eprintln!("{mode} from {first}: {} states, {} distinct", report.checked, seen.borrow().len());
    // The control, which has no power cut, is the only check in the first boot.
    let (first_boot, states): (BTreeSet<_>, _) =
        seen.take().into_iter().partition(|output| output.contains("same boot"));
    assert_eq!(first_boot.len(), 1, "{first_boot:?}");
    Ok(Observed { workload_output: workload_output.take(), states })
}

async fn compare_with_the_reference(vm: &Vm, file_system: FileSystem) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let program = directory.path().join("calls");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/files/crash/calls.c");
    #[expect(clippy::disallowed_methods, reason = "the guest has no compiler")]
    let mut compile = std::process::Command::new("cc");
    assert!(compile.args(["-O1", "-static", source, "-o"]).arg(&program).status()?.success());
    vm.copy_to(&program, "/tmp/calls").await?;
    vm.ssh("sudo install /tmp/calls /usr/local/bin").await?;

    let test = |model| CrashTest::new().file_system(file_system).models([model]).subsets(0);
    for first in (0..WORKLOADS).step_by(BATCH) {
        let ours = observe(vm, test(CrashModel::Eager), "run", first).await?.states;
        // The reference is the digest that the workload prints after each sync. The first batch also confirms that a power
        // cut at that point leaves the same digest.
        let confirms_reference = first == 0;
        let lazy = test(CrashModel::Lazy);
        let syncing = if confirms_reference { lazy } else { lazy.max_states(1) };
        let synced = observe(vm, syncing, "sync", first).await?;
        let rebooting = test(CrashModel::Eager).real_boots(true).max_states(REAL_BOOTS_PER_BATCH);
        let booted = observe(vm, rebooting, "run", first).await?.states;
        assert!(!booted.is_empty() && booted.is_subset(&ours), "{booted:?} against {ours:?}");

        let calls = synced.workload_output.lines().filter_map(|line| line.split_once(' '));
        assert!(calls.clone().count() > BATCH, "{}", synced.workload_output);
        let mut missed = Vec::new();
        for (digest, call) in calls {
            let state = format!("{digest}\nnew boot");
            if confirms_reference {
                assert!(synced.states.contains(&state), "no synced state follows {call}");
            }
            if !ours.contains(&state) {
                missed.push(call);
            }
        }
        assert!(missed.is_empty(), "the batch from {first} lacks the state after {missed:#?}");
    }
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", cpus = 1, disk_slots = 1, lean, timeout = "100m")]
#[ignore = "the suite crash-reference runs it"]
async fn on_ext4(vm: Vm) -> Result<()> {
    compare_with_the_reference(&vm, FileSystem::Ext4).await
}

#[fleetbox::test(image = "debian-12-small", cpus = 1, disk_slots = 1, lean, timeout = "100m")]
#[ignore = "the suite crash-reference runs it"]
async fn on_xfs(vm: Vm) -> Result<()> {
    compare_with_the_reference(&vm, FileSystem::Xfs).await
}

#[fleetbox::test(image = "debian-12-small", cpus = 1, disk_slots = 1, lean, timeout = "100m")]
#[ignore = "the suite crash-reference runs it"]
async fn on_btrfs(vm: Vm) -> Result<()> {
    compare_with_the_reference(&vm, FileSystem::Btrfs).await
}
