//! Owns running long, blocking work on threads beside the async runtime, and ending the work when its result is not
//! awaited any more. It must not know what the work is.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::{recovered, unpoisoned};

/// Tells a thread that its result is no longer wanted.
#[derive(Debug, Default)]
pub(crate) struct Cancel {
    raised: AtomicBool,
    mutex: Mutex<()>,
    changed: Condvar,
}

impl Cancel {
    pub(crate) fn raise(&self) {
        let _gate = unpoisoned(&self.mutex);
        self.raised.store(true, Ordering::Relaxed);
        self.changed.notify_all();
    }

    /// Returns an error once the flag is raised, which ends the work. Nobody reads that error.
    pub(crate) fn check(&self) -> Result<()> {
        if self.raised.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Io, "the work was cancelled"));
        }
        Ok(())
    }

    /// Waits until the flag is raised (true), or until `ended` is set and [`Cancel::wake`] is called (false).
    pub(crate) fn raised_before(&self, ended: &AtomicBool) -> bool {
        let gate = unpoisoned(&self.mutex);
        let _gate = recovered(self.changed.wait_while(gate, |()| {
            !self.raised.load(Ordering::Relaxed) && !ended.load(Ordering::Relaxed)
        }));
        !ended.load(Ordering::Relaxed)
    }

    /// Waits up to `limit` until `ended` is set, and returns whether it is.
    pub(crate) fn ended_within(&self, ended: &AtomicBool, limit: Duration) -> bool {
        let gate = unpoisoned(&self.mutex);
        let _gate = recovered(
            self.changed.wait_timeout_while(gate, limit, |()| !ended.load(Ordering::Relaxed)),
        );
        ended.load(Ordering::Relaxed)
    }

    /// Makes the waiting threads check their conditions again.
    pub(crate) fn wake(&self) {
        let _gate = unpoisoned(&self.mutex);
        self.changed.notify_all();
    }

    /// Waits for `delay`. Ends early with an error if the flag is raised.
    pub(crate) fn wait(&self, delay: Duration) -> Result<()> {
        let gate = unpoisoned(&self.mutex);
        let waited = recovered(
            self.changed.wait_timeout_while(gate, delay, |()| !self.raised.load(Ordering::Relaxed)),
        );
        drop(waited);
        self.check()
    }
}

struct RaiseOnDrop(Arc<Cancel>);

impl Drop for RaiseOnDrop {
    fn drop(&mut self) {
        self.0.raise();
    }
}

/// Runs `work` on a thread of its own. Dropping the future raises the work's flag, and the thread ends when it next
/// checks the flag. The runtime's blocking pool is not used: it would keep the runtime from shutting down while the
/// work waits for a silent server.
pub(crate) async fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce(&Cancel) -> Result<T> + Send + 'static,
) -> Result<T> {
    let cancel = Arc::new(Cancel::default());
    let guard = RaiseOnDrop(cancel.clone());
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // A failed send means that the waiting future was dropped.
    spawn_thread(name, Box::new(move || drop(sender.send(work(&cancel)))))?;
    let result = receiver
        .await
        .map_err(|_| Error::new(ErrorKind::Internal, format!("the thread to {name} panicked")))?;
    drop(guard);
    result
}

/// The box keeps the code that starts a thread from being compiled for each caller.
fn spawn_thread(name: &str, work: Box<dyn FnOnce() + Send>) -> Result<()> {
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(work);
    started.map(drop).map_err(|e| {
        Error::new(ErrorKind::Io, format!("cannot start a thread to {name}")).source(e)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropping_the_future_ends_the_work() {
        let (started, is_started) = std::sync::mpsc::channel();
        let (ended, is_ended) = std::sync::mpsc::channel();
        let future = run("wait", move |cancel| {
            started.send(()).unwrap();
            let result = cancel.wait(Duration::from_mins(10));
            ended.send(result.is_err()).unwrap();
            result
        });
        let task = tokio::spawn(future);
        while is_started.try_recv().is_err() {
            tokio::task::yield_now().await;
        }
        task.abort();
        assert!(task.await.is_err());
        assert!(is_ended.recv_timeout(Duration::from_mins(1)).unwrap());
    }

    #[tokio::test]
    async fn a_panic_is_an_error() {
        let error = run::<()>("fall over", |_| panic!("on purpose")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Internal);
    }
}
