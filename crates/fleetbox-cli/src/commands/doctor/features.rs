//! The steps that `doctor --boot --full` adds: a lean boot (without systemd and cloud-init), a crash test (of the disk
//! states that a power cut could leave), and a container.
//!
//! Each step starts its own VM, so that one failure does not hide the other results, and returns the text for its row.

use std::cell::Cell;
use std::io::Write;

use fleetbox::__private::{DOCTOR_SERVICE, guest_script, new_error};
use fleetbox::testing::{CrashModel, CrashOutcome, CrashTest};
use fleetbox::{Capability, Container, ErrorKind, Result, VmBuilder};

/// Starts the `ledger` service twice. Each start appends a line to `/data/synced` and syncs it, and appends another to
/// `/data/unsynced` without a sync. `mark` records that a start has completed.
const WORKLOAD: &str = "for n in 1 2; do sudo systemctl start ledger; mark $n; done";

pub(super) async fn lean(vm: VmBuilder) -> Result<String> {
    let vm = vm.lean(true).start().await?;
    let kernel = vm.ssh("uname -sr").await?;
    vm.destroy().await?;
    Ok(format!("{kernel} started without systemd"))
}

/// Runs a crash test of a small systemd service. It succeeds if the synced data survives every crash, and some crash
/// loses unsynced data, which proves that the test can detect a loss.
pub(super) async fn crash_test(vm: VmBuilder) -> Result<String> {
    let vm = vm.needs(Capability::DiskLoss).disk_slots(1).warm(true).start().await?;
    let test = CrashTest::new()
        // This model writes data back as late as possible, so that a crash loses the unsynced lines.
        .models([CrashModel::Lazy])
        .forks(1)
        .strict(false)
        .on_progress(|line| drop(writeln!(std::io::stderr(), "crash-test: {line}")));
    // The check records the expected loss here instead of failing. A failure would be stored as a finding, and since
    // only a few findings are kept, it could displace one of the user's.
    let has_seen_loss = Cell::new(false);
    let run = test.run(
        &vm,
        async |vm| guest_script(vm, DOCTOR_SERVICE).sudo().run().await.map(drop),
        async |_, marks| marks.shell(WORKLOAD).await,
        async |vm, marks| {
            // The check gets the marks that `WORKLOAD` had recorded before the crash. Each stands for one completed
            // start of the service, and so for one line in each file.
            let count = marks.len();
            // Fail unless every synced line has survived and the service starts again. Print the unsynced lines.
            let line = format!("[ $(wc -l </data/synced) -ge {count} ] && cat /data/unsynced && sudo systemctl start ledger");
            let unsynced = vm.ssh(&line).await?;
            if unsynced.lines().count() < count {
                has_seen_loss.set(true);
            }
            Ok(())
        },
    );
    let report = Box::pin(run).await?;
    vm.destroy().await?;
    let internal_error =
        |message| Err(new_error(ErrorKind::Internal, message, Some("please report this table")));
    if report.outcome() != CrashOutcome::Passed {
        return internal_error(format!("a correct service did not pass: {report}"));
    }
    if !has_seen_loss.get() {
        return internal_error("no crash state lost the data that was not synced".to_owned());
    }
    Ok("a systemd service kept its synced data, and lost the rest".to_owned())
}

pub(super) async fn container(vm: VmBuilder, image: &str) -> Result<String> {
    let vm = vm.container(Container::new(image)).start().await?;
    vm.container().exec("true").await?;
    vm.destroy().await?;
    Ok(format!("{image} started, and ran a command"))
}

#[cfg(test)]
mod tests {
    use fleetbox::Vm;

    use super::*;

    /// The whole trial needs five boots, so CI runs only this step. Its VM shares a golden snapshot with the crash
    /// cases.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "./check --part journeys prepares it"]
    async fn the_crash_step_passes_on_a_real_guest() {
        let vm = Vm::builder(format!("doctor-t{}", std::process::id())).ephemeral(true);
        crash_test(vm.image("debian-12-small").cpus(1).memory_mib(1024)).await.unwrap();
    }
}
