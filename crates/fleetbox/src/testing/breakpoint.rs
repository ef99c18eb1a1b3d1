//! Owns breakpoints: a test stands still until a person lets it go on, and its time limit stands still with it. It must
//! not pause the VMs.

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

/// When the test of each cluster has stood still.
static PAUSE_CLOCKS: Mutex<BTreeMap<Name, PauseClock>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct PauseClock {
    before: Duration,
    /// The number of breakpoints at which it stands now, and since when it does.
    now: Option<(usize, Instant)>,
}

/// How long the test with this cluster has stood still so far.
pub(super) fn time_paused(cluster: &Name) -> Duration {
    let all = |clock: &PauseClock| {
        clock.before + clock.now.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    };
    unpoisoned(&PAUSE_CLOCKS).get(cluster).map(all).unwrap_or_default()
}

/// The test with this cluster stands still while the value lives.
struct PauseGuard<'a>(&'a Name);

impl<'a> PauseGuard<'a> {
    fn begin(cluster: &'a Name) -> Self {
        unpoisoned(&PAUSE_CLOCKS)
            .entry(cluster.clone())
            .or_default()
            .now
            .get_or_insert((0, Instant::now()))
            .0 += 1;
        Self(cluster)
    }
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        if let Some(clock) = unpoisoned(&PAUSE_CLOCKS).get_mut(self.0)
            && let Some((count, since)) = clock.now
        {
            clock.before += since.elapsed();
            clock.now = (count > 1).then(|| (count - 1, Instant::now()));
        }
    }
}

/// Where tests stand still. The last two include breakpoints.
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
        now(self.engine().leave_breakpoint(self.id())).map_err(|e| self.mine(e))
    }
}

/// Says how to reach the VMs, and waits until the test is resumed at any of them.
pub(super) async fn pause_test(vms: &[Vm], headline: &str) {
    // The test may have destroyed some.
    let vms: Vec<&Vm> =
        vms.iter().filter(|vm| !matches!(now(vm.engine().record(vm.id())), Ok(None))).collect();
    let Some(first) = vms.first() else {
        return stderr::say("not pausing the test, because its VMs no longer exist");
    };
    let _paused = PauseGuard::begin(&first.record().cluster);
    let mut text = format!("\n{headline}\n");
    for vm in &vms {
        let (label, name) = (vm.label(), vm.name());
        // Writing to a String cannot fail.
        let _ =
            writeln!(text, "  {label:8} fleetbox ssh {name}\n  {:8} fleetbox console {name}", "");
    }
    let text = format!("{text}  to continue: fleetbox resume {}", first.record().cluster);
    let engine = first.engine().telling([ProgressSink::new(move |_| stderr::alert(&text))]);
    if let Err(e) = engine.stand_still(vms.iter().map(|vm| vm.id()).collect()).await {
        stderr::say(&format!("cannot pause the test: {}", e.report()));
    }
}
