//! Runs long, blocking work, such as a download, on a thread of its own, and cancels it when the caller stops waiting.
//!
//! A thread cannot be stopped from outside, so cancellation is cooperative. [`run`] gives the work a [`Cancel`] flag,
//! and raises that flag when its future is dropped. The work must check the flag regularly.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::{recovered, unpoisoned};

/// A flag that tells a thread that its result is no longer wanted.
#[derive(Debug, Default)]
pub(crate) struct Cancel {
    raised: AtomicBool,
    /// Protects no data. A waiter holds it between checking its condition and going to sleep, and a notifier takes it
    /// too, so that no notification is lost in between.
    mutex: Mutex<()>,
    changed: Condvar,
}

impl Cancel {
    /// Cancels the work, and wakes all threads that wait on this flag.
    pub(crate) fn raise(&self) {
        let _guard = unpoisoned(&self.mutex);
        self.raised.store(true, Ordering::Relaxed);
        self.changed.notify_all();
    }

    /// Returns an error if the flag is raised, so that the work can stop with `?`. Nobody reads that error.
    pub(crate) fn check(&self) -> Result<()> {
        if self.raised.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Io, "the work was cancelled"));
        }
        Ok(())
    }

    /// Blocks until the work is cancelled or `ended` is set. Returns true if it was cancelled before it ended.
    ///
    /// This is for a watchdog thread that must kill a child process on cancellation. Whoever sets `ended` must then
    /// call [`Cancel::wake`].
    pub(crate) fn raised_before(&self, ended: &AtomicBool) -> bool {
        let guard = unpoisoned(&self.mutex);
        let _guard = recovered(self.changed.wait_while(guard, |()| {
            !self.raised.load(Ordering::Relaxed) && !ended.load(Ordering::Relaxed)
        }));
        !ended.load(Ordering::Relaxed)
    }

    /// Blocks until `ended` is set or `limit` has passed, whatever the state of the flag. Returns whether `ended` is
    /// set. The watchdog of [`Cancel::raised_before`] uses this after the flag has been raised, to give the child time
    /// to exit before it is killed.
    pub(crate) fn ended_within(&self, ended: &AtomicBool, limit: Duration) -> bool {
        let guard = unpoisoned(&self.mutex);
        let _guard = recovered(
            self.changed.wait_timeout_while(guard, limit, |()| !ended.load(Ordering::Relaxed)),
        );
        ended.load(Ordering::Relaxed)
    }

    /// Makes the waiting threads check their conditions again.
    pub(crate) fn wake(&self) {
        let _guard = unpoisoned(&self.mutex);
        self.changed.notify_all();
    }

    /// Sleeps for `delay`. Returns early with an error if the flag is raised.
    pub(crate) fn wait(&self, delay: Duration) -> Result<()> {
        let guard = unpoisoned(&self.mutex);
        let waited = recovered(
            self.changed
                .wait_timeout_while(guard, delay, |()| !self.raised.load(Ordering::Relaxed)),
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

/// Runs `work` on a new thread. Dropping the future raises the work's flag, and the thread ends when it next checks the
/// flag. `name` names the thread, and completes the phrase "the thread to …" in errors.
pub(crate) async fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce(&Cancel) -> Result<T> + Send + 'static,
) -> Result<T> {
    let cancel = Arc::new(Cancel::default());
    let cancel_on_drop = RaiseOnDrop(cancel.clone());
    let (sender, receiver) = tokio::sync::oneshot::channel();

    // A runtime waits for its blocking pool when it shuts down. Work that is stuck on a silent server would hold that
    // up, so it gets a plain thread instead.
    let thread_main = move || {
        let result = work(&cancel);
        // A failed send means that the waiting future was dropped.
        drop(sender.send(result));
    };
    spawn_thread(name, Box::new(thread_main))?;

    let result = receiver
        .await
        .map_err(|_| Error::new(ErrorKind::Internal, format!("the thread to {name} panicked")))?;
    drop(cancel_on_drop);
    result
}

/// Starts a detached thread. The closure is boxed so that this code is compiled only once, not for each caller.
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
