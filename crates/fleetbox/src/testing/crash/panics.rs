//! Notices a kernel panic in a fork, so that a crash test does not wait for an answer until its timeout.

use std::time::Duration;

use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::{KERNEL_PANIC, harmless};

/// How often the console of a slow fork is searched for a kernel panic.
const PANIC_POLL: Duration = Duration::from_secs(2);

pub(super) async fn unless_panicked<T>(
    vm: &Vm,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        done = work => done,
        line = kernel_panic(vm) => Err(Error::new(ErrorKind::ConnectionLost, line)),
    }
}

/// Returns the line of a kernel panic, once the console shows one.
pub(super) async fn kernel_panic(vm: &Vm) -> String {
    loop {
        tokio::time::sleep(PANIC_POLL).await;
        if let Some(line) = vm.console_tail().await.lines().find(|line| line.contains(KERNEL_PANIC))
        {
            return harmless(line.as_bytes());
        }
    }
}
