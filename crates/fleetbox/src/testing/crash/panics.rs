//! Watches the console of a crash test's VM for a kernel panic.
//!
//! A guest that has panicked just stops answering, so a crash test would otherwise wait for a whole timeout.

use std::time::Duration;

use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::{KERNEL_PANIC, harmless};

/// How often the console is searched for a kernel panic.
const PANIC_POLL: Duration = Duration::from_secs(2);

/// Runs `work`, but fails with the panic's console line as soon as the guest's kernel panics.
pub(super) async fn unless_panicked<T>(
    vm: &Vm,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        result = work => result,
        line = kernel_panic(vm) => Err(Error::new(ErrorKind::ConnectionLost, line)),
    }
}

/// Waits until the console shows a kernel panic, and returns that line. This never completes for a healthy guest.
pub(super) async fn kernel_panic(vm: &Vm) -> String {
    loop {
        // The sleep comes first, so the console is only read for work that is slow.
        tokio::time::sleep(PANIC_POLL).await;
        let console = vm.console_tail().await;
        if let Some(line) = console.lines().find(|line| line.contains(KERNEL_PANIC)) {
            return harmless(line.as_bytes());
        }
    }
}
