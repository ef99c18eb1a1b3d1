//! Handles Ctrl-C and SIGTERM, even while the main thread is blocked on a remote host.
//!
//! A command normally waits for [`interrupted`] alongside its work. But lookups such as `Vm::find` are synchronous, and
//! block the main thread until the remote host answers. A watchdog thread ends the process if a signal arrives then.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

use crate::{exit_code, waits};

static COMMAND_HANDLES_SIGNALS: AtomicBool = AtomicBool::new(false);

/// Tells the watchdog that the command now reacts to these signals itself.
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

/// Runs a command, and answers the watchdog's pings meanwhile. The watchdog only runs if the host is remote.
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
            // Dropping the sender is the reply. This only happens while the command does not block the thread.
            Some(reply) = pings.recv() => drop(reply),
        }
    }
}

/// Exits the process on a signal that the command cannot react to.
#[expect(clippy::exit, reason = "the main thread is blocked, so it cannot return")]
fn watchdog(ping: &mpsc::UnboundedSender<oneshot::Sender<()>>) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let code = loop {
            let signal_code = tokio::select! {
                _ = interrupt.recv() => exit_code::INTERRUPTED,
                _ = terminate.recv() => exit_code::TERMINATED,
            };
            // Our handlers have replaced the signal's default action, so if nobody else listens, we must exit.
            if !COMMAND_HANDLES_SIGNALS.load(Ordering::SeqCst) {
                break signal_code;
            }

            // If the main thread answers a ping, it is not blocked, and the command will see the signal too.
            let (reply, replied) = oneshot::channel();
            drop(ping.send(reply));
            if tokio::time::timeout(waits::SIGNAL_RESPONSE, replied).await.is_err() {
                // This is the code of a command that is cancelled normally, whichever signal has cancelled it.
                break exit_code::INTERRUPTED;
            }
        };

        // Unlike being killed by the signal, exiting lets the library end its ssh processes and restore the terminal.
        std::process::exit(i32::from(code))
    })
}
