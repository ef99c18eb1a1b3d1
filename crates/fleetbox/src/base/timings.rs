//! Owns [`Timings`], how long each stage of a start took. It must not decide when a stage begins.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, ProgressSink, Stage};

/// How long each stage of a VM's startup took, in order. If the VM was already running, only the first and last stages
/// are included.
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
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Timings(Vec<(Stage, Duration)>);

impl Timings {
    /// Returns each stage and its duration.
    #[must_use]
    pub fn stages(&self) -> Vec<(Stage, Duration)> {
        self.0.clone()
    }

    /// Returns the time from calling `start` until the guest first responded.
    #[must_use]
    pub fn total(&self) -> Duration {
        self.0.iter().map(|(_, took)| *took).fold(Duration::ZERO, Duration::saturating_add)
    }
}

/// When each stage of a start began.
pub(crate) struct StageClock(Arc<Mutex<Vec<(Stage, Instant)>>>);

impl StageClock {
    pub(crate) fn start() -> Self {
        Self(Arc::new(Mutex::new(vec![(Stage::Image, Instant::now())])))
    }

    /// A sink that also records when each stage begins.
    pub(crate) fn record(&self, progress: ProgressSink) -> ProgressSink {
        let marks = self.0.clone();
        ProgressSink::new(move |event| {
            if let Progress::Begin(stage) = event {
                record_begin(&marks, stage);
            }
            progress.send(event);
        })
    }

    pub(crate) fn finish(self) -> Timings {
        let marks = unpoisoned(&self.0);
        let nexts = marks.iter().skip(1).map(|(_, at)| *at).chain([Instant::now()]);
        Timings(marks.iter().zip(nexts).map(|((stage, at), next)| (*stage, next - *at)).collect())
    }
}

/// Notes the beginning of a stage, unless it is the current one.
fn record_begin(marks: &Mutex<Vec<(Stage, Instant)>>, stage: Stage) {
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
        let timings = StageClock::start();
        let progress = timings.record(ProgressSink::default());
        for stage in [Stage::Download, Stage::Prepare, Stage::Kernel, Stage::Kernel] {
            progress.begin(stage);
        }
        let timings = timings.finish();
        let sum: Duration = timings.stages().iter().map(|(_, took)| *took).sum();
        assert_eq!(sum, timings.total());
        assert_eq!(timings.stages().len(), 4);
    }
}
