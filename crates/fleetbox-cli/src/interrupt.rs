//! Handles Ctrl-C and SIGTERM, also while the main thread is blocked on a remote host.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

use crate::waits;

static COMMAND_HANDLES_SIGNALS: AtomicBool = AtomicBool::new(false);

/// Declares that the command now reacts to these signals itself.
pub(crate) fn take_over() {
    COMMAND_HANDLES_SIGNALS.store(true, Ordering::SeqCst);
}

/// Returns on Ctrl-C or SIGTERM. The caller then drops the command's work, which undoes incomplete steps.
pub(crate) async fn interrupted() {
    take_over();
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

/// Runs a command. With a remote host, a watchdog thread ends the process on a signal that the command cannot react to:
/// lookups such as `Vm::find` block the main thread until the host answers.
pub(crate) async fn with_watchdog<T>(
    mut command: impl Future<Output = T> + Unpin,
    is_remote: bool,
) -> T {
    let (ping, mut pings) = mpsc::unbounded_channel();
    if is_remote {
        std::thread::spawn(move || watchdog(&ping));
    }
    loop {
        tokio::select! {
            outcome = &mut command => return outcome,
            // Dropping the sender is the reply.
            Some(reply) = pings.recv() => drop(reply),
        }
    }
}

#[expect(clippy::exit, reason = "the main thread is blocked, so it cannot return")]
fn watchdog(ping: &mpsc::UnboundedSender<oneshot::Sender<()>>) -> std::io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let code = loop {
            let default_code = tokio::select! {
                _ = interrupt.recv() => 130,
                _ = terminate.recv() => 143,
            };
            if !COMMAND_HANDLES_SIGNALS.load(Ordering::SeqCst) {
                break default_code;
            }
            let (reply, replied) = oneshot::channel();
            drop(ping.send(reply));
            if tokio::time::timeout(waits::SIGNAL_RESPONSE, replied).await.is_err() {
                break 130;
            }
        };
        // Unlike death by a signal, this lets the library end its ssh processes and restore the terminal.
        std::process::exit(code)
    })
}
