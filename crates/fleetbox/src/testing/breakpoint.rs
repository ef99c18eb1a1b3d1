//! Pauses a test until the user runs `fleetbox resume`. The VMs keep running, so that the user can log in.
//!
//! The pause is a locked file in the VM's directory rather than a wait for a key press, because nextest gives a test no
//! standard input.
//!
//! The time spent paused is tracked here, and `time_limit` adds it to the test's deadline.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::panic::Location;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::stderr;
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::engine::now;
use crate::model::spec::Name;

/// The pause clock of each test. The key is its cluster, because [`Vm::breakpoint`] knows only a VM and not its test. A
/// test's deadline is looked up under the same key.
static PAUSE_CLOCKS: Mutex<BTreeMap<Name, PauseClock>> = Mutex::new(BTreeMap::new());

/// Measures how long a test has been paused. Several tasks can be at breakpoints at once, and that time counts once.
#[derive(Default)]
struct PauseClock {
    /// The time paused so far, not including the time since `active.since`.
    accumulated: Duration,
    active: Option<ActivePause>,
}

#[derive(Clone, Copy)]
struct ActivePause {
    breakpoints: usize,
    since: Instant,
}

/// How long this cluster's test has been paused so far.
pub(super) fn time_paused(cluster: &Name) -> Duration {
    let total = |clock: &PauseClock| {
        clock.accumulated + clock.active.map_or(Duration::ZERO, |pause| pause.since.elapsed())
    };
    unpoisoned(&PAUSE_CLOCKS).get(cluster).map_or_default(total)
}

/// Counts this cluster's test as paused until it is dropped.
struct PauseGuard<'a>(&'a Name);

impl<'a> PauseGuard<'a> {
    fn begin(cluster: &'a Name) -> Self {
        let mut clocks = unpoisoned(&PAUSE_CLOCKS);
        let clock = clocks.entry(cluster.clone()).or_default();
        let pause =
            clock.active.get_or_insert(ActivePause { breakpoints: 0, since: Instant::now() });
        pause.breakpoints += 1;
        Self(cluster)
    }
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        if let Some(clock) = unpoisoned(&PAUSE_CLOCKS).get_mut(self.0)
            && let Some(ActivePause { breakpoints, since }) = clock.active
        {
            // If another task is still at a breakpoint, its pause continues from now, so no time counts twice.
            clock.accumulated += since.elapsed();
            clock.active = (breakpoints > 1)
                .then(|| ActivePause { breakpoints: breakpoints - 1, since: Instant::now() });
        }
    }
}

/// Where tests pause, according to `FLEETBOX_PAUSE`. `Start` and `Failure` also pause at breakpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseAt {
    Nowhere,
    Breakpoint,
    Start,
    Failure,
}

impl PauseAt {
    pub(super) fn from_env() -> Result<Self> {
        match env::text(env::PAUSE)?.as_deref() {
            None if stderr::terminal().is_some() && !env::is_on(env::CI) => Ok(Self::Breakpoint),
            None | Some("no") => Ok(Self::Nowhere),
            Some("breakpoint") => Ok(Self::Breakpoint),
            Some("start") => Ok(Self::Start),
            Some("failed") => Ok(Self::Failure),
            Some(value) => Err(Error::new(
                ErrorKind::InvalidSetting,
                format!("{} cannot be {value:?}", env::PAUSE),
            )
            .hint("set it to breakpoint, start, failed or no")),
        }
    }
}

impl Vm {
    /// Pauses the test until you run `fleetbox resume`, and prints how to open a shell or console.
    ///
    /// The VMs keep running. Time spent paused does not count towards the test's timeout, but nextest's timeout and
    /// timeouts in the test's other tasks still apply.
    ///
    /// If there is no terminal or `CI` is set, the test prints a message and continues, unless `FLEETBOX_PAUSE` is set.
    /// It also continues if pausing fails.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) {
    /// vm.breakpoint().await;
    /// # }
    /// ```
    #[track_caller]
    pub fn breakpoint(&self) -> impl Future<Output = ()> + Send + '_ {
        // `#[track_caller]` does not reach into a future, so this cannot be an `async fn`.
        let location = Location::caller();
        async move {
            let why = match PauseAt::from_env() {
                Ok(PauseAt::Nowhere) => format!("set {}=breakpoint to pause there", env::PAUSE),
                Ok(_) => {
                    return pause_test(
                        std::slice::from_ref(self),
                        &format!("the test is paused at {location}"),
                    )
                    .await;
                }
                Err(e) => e.report(),
            };
            stderr::say(&format!("ignoring the breakpoint at {location}; {why}"));
        }
    }

    /// Resumes a test that is paused at a [breakpoint](Vm::breakpoint) on this VM, even in another process. Returns
    /// whether a test was resumed.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Io`] if an I/O operation on the host fails.
    pub fn leave_breakpoint(&self) -> Result<bool> {
        now(self.engine().leave_breakpoint(self.id())).map_err(|e| self.label_error(e))
    }
}

/// Prints how to log in to the VMs, and waits until the test is resumed through any of them.
pub(super) async fn pause_test(vms: &[Vm], headline: &str) {
    // The test may have destroyed some VMs, whose records are then gone. A VM whose record merely cannot be read stays
    // in the list. `now` blocks on the lookup.
    let vms: Vec<&Vm> =
        vms.iter().filter(|vm| !matches!(now(vm.engine().record(vm.id())), Ok(None))).collect();
    let Some(first) = vms.first() else {
        return stderr::say("not pausing the test, because its VMs no longer exist");
    };
    let _paused = PauseGuard::begin(&first.record().cluster);
    let mut text = format!("\n{headline}\n");
    for vm in &vms {
        let label = vm.label();
        let name = vm.name();
        // Writing to a String cannot fail.
        let _ =
            writeln!(text, "  {label:8} fleetbox ssh {name}\n  {:8} fleetbox console {name}", "");
    }
    let text = format!("{text}  to continue: fleetbox resume {}", first.record().cluster);
    // `stand_still` waits for the resume, and sends a progress event once that wait can be ended. Printing only then
    // ensures that an immediate `fleetbox resume` finds the test paused.
    let engine = first.engine().with_progress([ProgressSink::new(move |_| stderr::alert(&text))]);
    if let Err(e) = engine.stand_still(vms.iter().map(|vm| vm.id()).collect()).await {
        stderr::say(&format!("cannot pause the test: {}", e.report()));
    }
}
