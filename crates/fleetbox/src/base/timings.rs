//! Owns [`Timings`], how long each stage of a start took. It must not decide when a stage begins.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, ProgressSink, Stage};

/// How long each stage of a start took, in the order of the stages. For a VM that was already running there are only
/// the first and the last stage.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let vm = fleetbox::Vm::start("web").await?;
/// for (stage, took) in vm.timings().stages() {
///     println!("{stage:<12} {:>8.2} s", took.as_secs_f64());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Timings {
    began: Instant,
    marks: Arc<Mutex<Vec<(Stage, Instant)>>>,
    end: Option<Instant>,
}

impl Timings {
    pub(crate) fn start() -> Self {
        let now = Instant::now();
        Self { began: now, marks: Arc::new(Mutex::new(vec![(Stage::Image, now)])), end: None }
    }

    /// A sink that also records when each stage begins.
    pub(crate) fn record(&self, progress: ProgressSink) -> ProgressSink {
        let marks = self.marks.clone();
        ProgressSink::new(move |event| {
            if let Progress::Begin(stage) = event {
                enter(&marks, stage);
            }
            progress.send(event);
        })
    }

    pub(crate) fn finish(&mut self) {
        self.end = Some(Instant::now());
    }

    /// Each stage with the time until the next one began.
    #[must_use]
    pub fn stages(&self) -> Vec<(Stage, Duration)> {
        let end = self.end.unwrap_or_else(Instant::now);
        let marks = unpoisoned(&self.marks);
        let nexts = marks.iter().skip(1).map(|(_, at)| *at).chain([end]);
        marks.iter().zip(nexts).map(|((stage, at), next)| (*stage, next - *at)).collect()
    }

    /// The time from the call of `start` to the guest's first answer.
    #[must_use]
    pub fn total(&self) -> Duration {
        self.end.unwrap_or_else(Instant::now) - self.began
    }
}

/// Notes the beginning of a stage, unless it is the current one.
fn enter(marks: &Mutex<Vec<(Stage, Instant)>>, stage: Stage) {
    let mut marks = unpoisoned(marks);
    if marks.last().is_none_or(|(current, _)| *current != stage) {
        marks.push((stage, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_add_up_to_the_total() {
        let mut timings = Timings::start();
        let progress = timings.record(ProgressSink::default());
        for stage in [Stage::Download, Stage::Prepare, Stage::Kernel, Stage::Kernel] {
            progress.begin(stage);
        }
        timings.finish();
        let sum: Duration = timings.stages().iter().map(|(_, took)| *took).sum();
        assert_eq!(sum, timings.total());
        assert_eq!(timings.stages().len(), 4);
    }
}
