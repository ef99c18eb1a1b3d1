//! Measures how long each stage of a VM's start takes.
//!
//! A [`StageClock`] watches the start's progress events, and notes the time of each `Begin`. A stage ends when the next
//! one begins, so the resulting [`Timings`] have no gaps.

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

/// Records when each stage of a start begins.
pub(crate) struct StageClock(Arc<Mutex<Vec<StageBegin>>>);

struct StageBegin {
    stage: Stage,
    time: Instant,
}

impl StageClock {
    /// Starts the clock in the first stage, [`Stage::Image`].
    pub(crate) fn start() -> Self {
        let first = StageBegin { stage: Stage::Image, time: Instant::now() };
        Self(Arc::new(Mutex::new(vec![first])))
    }

    /// Returns a sink that records when each stage begins, and forwards every event to `progress`.
    pub(crate) fn record(&self, progress: ProgressSink) -> ProgressSink {
        let begins = self.0.clone();
        ProgressSink::new(move |event| {
            if let Progress::Begin(stage) = event {
                record_begin(&begins, stage);
            }
            progress.send(event);
        })
    }

    /// Ends the last stage, and returns the durations of all stages.
    pub(crate) fn finish(self) -> Timings {
        let begins = unpoisoned(&self.0);
        let now = Instant::now();

        let mut stages = Vec::new();
        for (index, begin) in begins.iter().enumerate() {
            let end = begins.get(index + 1).map_or(now, |next| next.time);
            stages.push((begin.stage, end - begin.time));
        }
        Timings(stages)
    }
}

/// Records that `stage` begins now, unless it is already the current stage.
fn record_begin(begins: &Mutex<Vec<StageBegin>>, stage: Stage) {
    let mut begins = unpoisoned(begins);
    if begins.last().is_none_or(|current| current.stage != stage) {
        begins.push(StageBegin { stage, time: Instant::now() });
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
