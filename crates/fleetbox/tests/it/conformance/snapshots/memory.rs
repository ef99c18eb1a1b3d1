//! Scenarios for the memory of forks.

use std::time::Duration;

use fleetbox::{Result, Vm};

use crate::conformance::{has_guest, until_within};
use crate::unique;

/// The time limit for one round of the writer. An emulated guest needs some seconds for it.
const ROUND: Duration = Duration::from_mins(1);
/// The number of snapshots: a save that loses writes does not lose them each time.
const SAVES: usize = 3;

/// Writes a number to each page of a megabyte, round after round, and checks before that the page has the number of the
/// last round. After SIGUSR1 it ends with a complete round.
const WRITER: &str = "
import mmap, signal
memory, told, last = mmap.mmap(-1, 1 << 20), [], 0
signal.signal(signal.SIGUSR1, lambda *_: told.append(True))
while True:
    ends = bool(told)
    for at in range(0, 1 << 20, 4096):
        if memory[at] != last:
            raise SystemExit('page %d has %d, not %d' % (at >> 12, memory[at], last))
        memory[at] = last + 1 & 255
    last = last + 1 & 255
    if ends:
        break
";

/// The guest keeps writing while it is saved.
#[fleetbox::test]
async fn it_is_that_of_one_instant(vm: Vm) -> Result<()> {
    needs!(has_guest(&vm).await?, "guest");
    vm.command("systemd-run")
        .args(["--quiet", "--unit=writes", "--property=RemainAfterExit=yes"])
        .args(["python3", "-c", WRITER])
        .sudo()
        .run()
        .await?;
    for _ in 0..SAVES {
        let saved = vm.snapshot(&unique("snap")).await?;
        let fork = saved.fork(unique("fork"))?.ephemeral(true).start().await?;
        ends_well(&fork).await?;
        fork.destroy().await?;
        saved.remove()?;
    }
    ends_well(&vm).await
}

async fn ends_well(vm: &Vm) -> Result<()> {
    // The writer may have found a wrong page already, and have ended.
    vm.ssh("sudo systemctl kill --signal=USR1 writes || true").await?;
    let state = "systemctl show --value --property=SubState writes";
    let ended = async || vm.ssh(state).await.is_ok_and(|state| state != "running");
    until_within(ROUND, "the writer's end", ended).await;
    let said = vm.ssh("sudo journalctl --quiet --unit=writes --output=cat --lines=3").await?;
    assert_eq!(vm.ssh(state).await?, "exited", "{}: {said}", vm.name());
    Ok(())
}
