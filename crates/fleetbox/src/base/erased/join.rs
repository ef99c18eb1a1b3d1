//! Runs a handful of futures concurrently within one task. These functions replace their namesakes in `futures_util`,
//! which take much longer to compile.
//!
//! Each wake-up polls every unfinished future. That suits the members of a cluster or the hosts of a pool. For an
//! unbounded number of futures, use `futures_util`.

use std::pin::Pin;
use std::task::{Context, Poll};

/// Waits for all futures, and returns their outputs in the same order.
pub(crate) fn join_all<F: Future>(
    futures: impl IntoIterator<Item = F>,
) -> impl Future<Output = Vec<F::Output>> {
    let mut joined = Joined::new(futures);
    std::future::poll_fn(move |context| joined.poll(context, |_| false))
}

/// Like [`join_all`], but the first error cancels the other futures and is returned.
pub(crate) fn try_join_all<T, E, F: Future<Output = Result<T, E>>>(
    futures: impl IntoIterator<Item = F>,
) -> impl Future<Output = Result<Vec<T>, E>> {
    let mut joined = Joined::new(futures);
    std::future::poll_fn(move |context| joined.poll(context, Result::is_err).map(first_error))
}

/// After an early stop, `results` is incomplete, but it contains the error that caused the stop.
fn first_error<T, E>(results: Vec<Result<T, E>>) -> Result<Vec<T>, E> {
    results.into_iter().collect()
}

/// The state of a join. At each index, the future moves out of `running` when its output arrives in `outputs`.
struct Joined<F: Future> {
    running: Vec<Option<Pin<Box<F>>>>,
    outputs: Vec<Option<F::Output>>,
}

impl<F: Future> Joined<F> {
    fn new(futures: impl IntoIterator<Item = F>) -> Self {
        let mut joined = Self { running: Vec::new(), outputs: Vec::new() };
        for future in futures {
            joined.running.push(Some(Box::pin(future)));
            joined.outputs.push(None);
        }
        joined
    }

    /// Polls every unfinished future. The join ends when all have finished, or as soon as `stops_early` accepts an
    /// output. The result contains the outputs of the futures that have finished by then.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        stops_early: fn(&F::Output) -> bool,
    ) -> Poll<Vec<F::Output>> {
        let mut is_done = true;
        for index in 0..self.running.len() {
            let Some(future) = &mut self.running[index] else { continue };
            let Poll::Ready(output) = future.as_mut().poll(context) else {
                is_done = false;
                continue;
            };

            let should_stop = stops_early(&output);
            self.running[index] = None;
            self.outputs[index] = Some(output);
            if should_stop {
                is_done = true;
                break;
            }
        }
        if !is_done {
            return Poll::Pending;
        }

        // After an early stop, this cancels the unfinished futures.
        self.running = Vec::new();
        Poll::Ready(finished_outputs(std::mem::take(&mut self.outputs)))
    }
}

/// Removes the empty slots, which belong to cancelled futures.
fn finished_outputs<T>(outputs: Vec<Option<T>>) -> Vec<T> {
    let mut finished = Vec::new();
    for output in outputs {
        finished.extend(output);
    }
    finished
}

#[cfg(test)]
mod tests {
    use tokio::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn the_futures_run_concurrently_and_keep_their_order() {
        let barrier = &Barrier::new(300);
        let meet = |number: usize| async move {
            barrier.wait().await;
            number
        };
        assert_eq!(join_all((0..300).map(meet)).await, (0..300).collect::<Vec<_>>());
        assert!(join_all((0..0).map(meet)).await.is_empty());
    }

    #[tokio::test]
    async fn an_error_does_not_wait_for_the_others() {
        let run = |number: u8| async move {
            match number {
                0 => std::future::pending().await,
                1 => Ok(number),
                _ => Err(number),
            }
        };
        assert_eq!(try_join_all([0, 1, 2, 0].map(run)).await, Err(2));
        assert_eq!(try_join_all([1, 1].map(run)).await, Ok(vec![1, 1]));
    }
}
