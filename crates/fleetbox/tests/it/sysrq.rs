//! Crashes a guest's kernel without failing the command that triggers the crash.

use fleetbox::{Child, Result, Stdio, Vm};
use tokio::io::AsyncWriteExt;

/// Makes the kernel panic. Keep the child until it has, and do not wait for it.
///
/// The guest waits for a line of input. After a mere delay, a busy guest could die before its answer had left.
pub(crate) async fn crash(vm: &Vm) -> Result<Child> {
    let mut command = vm.shell("read -r _ && echo c >/proc/sysrq-trigger");
    let mut child = command.sudo().stdin(Stdio::Piped).spawn().await?;
    child.stdin.as_mut().expect("the input is piped").write_all(b"\n").await?;
    Ok(child)
}
