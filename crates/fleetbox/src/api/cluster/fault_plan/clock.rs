//! Owns a member's wall clock while a plan runs. A program that was started before the plan moves it, so that a jump costs
//! one line, and a pause needs nothing of the guest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{ClockMover, PlanServers};
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::base::timeouts;
use crate::guest::faults::CLOCK;
use crate::model::upkeep::PACKAGE_TIMERS;
use crate::ssh::channel::ProgramChannel;

const ANSWER_BYTES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct PlanClock {
    /// Whether the plan pauses the member, and whether it lets the clock jump.
    pub has_pauses: bool,
    pub has_jumps: bool,
    /// How often the plan has cut the power. A boot ends the program and all jumps.
    power_cuts: AtomicU64,
    setter: Mutex<Option<ClockSetter>>,
}

/// `guest/faults/clock.py`.
struct ClockProgram(Mutex<ProgramChannel>);

impl ClockProgram {
    async fn start(vm: &Vm, has_jumps: bool) -> Result<Self> {
        let mut command = vm.python(&CLOCK);
        command.args(if has_jumps { &["jump", PACKAGE_TIMERS][..] } else { &["move"] });
        let channel =
            ProgramChannel::open(&mut command, "the program that sets the clock", ANSWER_BYTES_MAX)
                .await?;
        Ok(Self(Mutex::new(channel)))
    }
}

impl ClockMover for ClockProgram {
    fn move_by(&self, seconds: f64) -> BoxFuture<'_, Result<f64>> {
        Box::pin(async move {
            let mut channel = self.0.lock().await;
            channel.requests.send(&seconds.to_string()).await?;
            channel.messages.receive().await
        })
    }
}

struct ClockSetter {
    mover: Arc<dyn ClockMover>,
    /// The host's and the guest's monotonic time when the wall clock was last right.
    last_sync: (Instant, f64),
}

impl ClockSetter {
    async fn start(vm: &Vm, has_jumps: bool, servers: Option<&dyn PlanServers>) -> Result<Self> {
        let mover = match servers.and_then(|servers| servers.clock_of(vm)) {
            Some(running) => running,
            None => Arc::new(ClockProgram::start(vm, has_jumps).await?),
        };
        let mut setter = Self { mover, last_sync: (Instant::now(), 0.0) };
        setter.last_sync = setter.move_by(0.0).await?;
        Ok(setter)
    }

    async fn move_by(&self, seconds: f64) -> Result<(Instant, f64)> {
        let guest_s = self.mover.move_by(seconds).await?;
        Ok((Instant::now(), guest_s))
    }

    async fn catch_up(&mut self) -> Result<()> {
        let now = self.move_by(0.0).await?;
        let (host, guest) = std::mem::replace(&mut self.last_sync, now);
        self.move_by((now.0 - host).as_secs_f64() - (now.1 - guest)).await.map(drop)
    }
}

impl PlanClock {
    /// Starts the program in a guest that has booted. One that does not answer can still be paused.
    pub(super) async fn prepare(&self, vm: &Vm, servers: Option<&dyn PlanServers>) {
        if (self.has_pauses || self.has_jumps) && vm.is_able(|can| can.clock) {
            let started = ClockSetter::start(vm, self.has_jumps, servers);
            let started = self.try_or_warn(vm, Instant::now(), started).await;
            *self.setter.lock().await = started;
        }
    }

    pub(super) fn power_cuts(&self) -> u64 {
        self.power_cuts.load(Ordering::Relaxed)
    }

    pub(super) fn note_power_cut(&self) {
        self.power_cuts.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes up for the time that the guest has stood still. It may be paused again until `plan_end`.
    pub(super) async fn catch_up(&self, vm: &Vm, plan_end: Instant) {
        let mut slot = self.setter.lock().await;
        if let Some(setter) = &mut *slot
            && self.try_or_warn(vm, plan_end, setter.catch_up()).await.is_none()
        {
            *slot = None;
        }
    }

    /// Moves the clock of the boot that follows so many `cuts`, unless that boot is over.
    pub(super) async fn jump(&self, vm: &Vm, by_ms: i64, power_cuts: u64) -> Result<()> {
        let mut slot = self.setter.lock().await;
        if self.power_cuts() != power_cuts {
            return Ok(());
        }
        #[expect(clippy::cast_precision_loss, reason = "a hundred years have 42 bits")]
        let has_jumped = match &mut *slot {
            Some(setter) => setter.move_by(by_ms as f64 / 1000.0).await.is_ok(),
            None => false,
        };
        // A test may have killed the program.
        let jumped =
            if has_jumped { vm.note_jump(by_ms).await } else { vm.clock_jump(by_ms).await };
        jumped.or_else(|error| if self.power_cuts() == power_cuts { Err(error) } else { Ok(()) })
    }

    /// Gives the guest its time to answer, counted from `since` at the earliest.
    async fn try_or_warn<T>(
        &self,
        vm: &Vm,
        since: Instant,
        work: impl Future<Output = Result<T>>,
    ) -> Option<T> {
        let power_cuts = self.power_cuts();
        let reason =
            match timeout_at(since.max(Instant::now()) + timeouts::CLOCK_ANSWER, work).await {
                Ok(Ok(done)) => return Some(done),
                Ok(Err(e)) => e.line(),
                Err(_) => "timed out".to_owned(),
            };
        if self.power_cuts() == power_cuts {
            log::warn!("the clock of {} may be off: {reason}", vm.label());
        }
        None
    }
}
