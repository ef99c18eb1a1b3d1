//! Spawns tokio tasks in a way that compiles quickly.
//!
//! tokio's task machinery is compiled again for every type of future and output. These wrappers box the future, and box
//! its output as `dyn Any`, so that all tasks share a few copies. The output is downcast when the task is joined, which
//! cannot fail because the wrapper's type parameter remembers the real type.

use std::any::Any;
use std::marker::PhantomData;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle, JoinSet};

type AnyOutput = Box<dyn Any + Send>;

/// Like `tokio::spawn`.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on(&Handle::current(), task)
}

pub(crate) fn spawn_on(
    runtime: &Handle,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let task: BoxFuture<'static, ()> = Box::pin(task);
    runtime.spawn(task)
}

/// Like `tokio::task::spawn_blocking`. The work starts at once, and continues if the future is dropped.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: Box<dyn FnOnce() -> AnyOutput + Send> = Box::new(|| Box::new(work()));
    await_output(tokio::task::spawn_blocking(work))
}

async fn await_output<T: 'static>(task: JoinHandle<AnyOutput>) -> Result<T, JoinError> {
    Ok(downcast_output(task.await?))
}

fn downcast_output<T: 'static>(output: AnyOutput) -> T {
    let Ok(output) = output.downcast() else { unreachable!("the task was spawned with this type") };
    *output
}

/// Like `JoinSet`: dropping it aborts its tasks.
pub(crate) struct TaskSet<T> {
    tasks: JoinSet<AnyOutput>,
    /// Remembers the real type of the tasks' outputs.
    output: PhantomData<fn() -> T>,
}

impl<T: Send + 'static> TaskSet<T> {
    pub(crate) fn new() -> Self {
        Self { tasks: JoinSet::new(), output: PhantomData }
    }

    pub(crate) fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) {
        self.spawn_on(&Handle::current(), task);
    }

    pub(crate) fn spawn_on(
        &mut self,
        runtime: &Handle,
        task: impl Future<Output = T> + Send + 'static,
    ) {
        self.tasks.spawn_on(with_any_output(Box::pin(task)), runtime);
    }

    /// Waits for the next task to end, or returns `None` if the set is empty. This is cancel safe.
    pub(crate) async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.tasks.join_next().await?.map(downcast_output))
    }

    pub(crate) fn try_join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.tasks.try_join_next()?.map(downcast_output))
    }

    /// Returns the outputs in the order in which the tasks end. A task's panic is resumed.
    pub(crate) async fn join_all(self) -> Vec<T> {
        let mut outputs = Vec::new();
        for output in self.tasks.join_all().await {
            outputs.push(downcast_output(output));
        }
        outputs
    }

    pub(crate) fn abort_all(&mut self) {
        self.tasks.abort_all();
    }

    /// Aborts the tasks, and waits until they have ended.
    pub(crate) async fn shutdown(&mut self) {
        self.tasks.shutdown().await;
    }

    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }
}

impl<T: Send + 'static, F: Future<Output = T> + Send + 'static> FromIterator<F> for TaskSet<T> {
    fn from_iter<I: IntoIterator<Item = F>>(tasks: I) -> Self {
        let mut set = Self::new();
        for task in tasks {
            set.spawn(task);
        }
        set
    }
}

/// Boxes a task's output. The task is already boxed, so this is compiled once per output type, not once per future.
fn with_any_output<T: Send + 'static>(
    task: BoxFuture<'static, T>,
) -> BoxFuture<'static, AnyOutput> {
    Box::pin(async { Box::new(task.await) as AnyOutput })
}
