//! Moves a member's wall clock while a fault plan runs, both for clock jumps and to *catch up*: a paused guest's clock
//! may stand still, so it is advanced by the missed time afterwards.
//!
//! Starting a program in a busy guest is slow enough to upset the schedule, so one is started before the plan. A jump
//! then takes a one-line request, and a pause can begin without waiting for the guest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{ClockMover, PlanServers};
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::base::timeouts;
use crate::guest::faults::{BEFORE_JUMP, CLOCK};
use crate::ssh::channel::ProgramChannel;

const ANSWER_BYTES_MAX: usize = 64;

/// One member's clock state, shared by all steps of a running plan.
#[derive(Default)]
pub(super) struct PlanClock {
    /// Whether the plan pauses the member.
    pub has_pauses: bool,
    /// Whether the plan contains a clock jump for the member.
    pub has_jumps: bool,
    /// How many times the plan has cut the power.
    power_cuts: Arc<AtomicU64>,
    /// `None` if no program is needed or supported, or if it failed to start or to catch up.
    setter: Mutex<Option<ClockSetter>>,
}

/// Identifies one boot of a member by the number of power cuts before it. A power cut kills the clock program and
/// undoes any jump, so a clock operation uses this to detect that it has become obsolete.
pub(super) struct MemberBoot {
    power_cuts: Arc<AtomicU64>,
    earlier_cuts: u64,
}

impl MemberBoot {
    pub(super) fn has_ended(&self) -> bool {
        self.power_cuts.load(Ordering::Relaxed) != self.earlier_cuts
    }
}

/// A channel to a running `guest/faults/clock.py`.
struct ClockProgram(Mutex<ProgramChannel>);

impl ClockProgram {
    async fn start(vm: &Vm, has_jumps: bool) -> Result<Self> {
        let mut command = vm.python(&CLOCK);
        command.prefer_agent();
        // For jumps, the program first runs a script that stops the guest's time service, which would undo them.
        if has_jumps {
            command.args(["jump", &BEFORE_JUMP.code()]);
        } else {
            command.arg("move");
        }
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

/// The host's and the guest's monotonic clocks, read at about the same moment.
#[derive(Clone, Copy)]
struct ClockReading {
    host: Instant,
    guest_s: f64,
}

/// Moves a guest's wall clock, and measures how much time it has lost in pauses.
struct ClockSetter {
    mover: Arc<dyn ClockMover>,
    /// The reading from the start, or from the latest catch-up.
    last_sync: ClockReading,
}

impl ClockSetter {
    async fn start(vm: &Vm, has_jumps: bool, servers: Option<&dyn PlanServers>) -> Result<Self> {
        // A fault test already has an agent in the guest that can set the clock.
        let mover = match servers.and_then(|servers| servers.clock_of(vm)) {
            Some(running) => running,
            None => Arc::new(ClockProgram::start(vm, has_jumps).await?),
        };
        // Moving by zero only reads the clock.
        let guest_s = mover.move_by(0.0).await?;
        Ok(Self { mover, last_sync: ClockReading { host: Instant::now(), guest_s } })
    }

    async fn move_by(&self, seconds: f64) -> Result<ClockReading> {
        let guest_s = self.mover.move_by(seconds).await?;
        Ok(ClockReading { host: Instant::now(), guest_s })
    }

    async fn catch_up(&mut self) -> Result<()> {
        let now = self.move_by(0.0).await?;
        let host_elapsed_s = (now.host - self.last_sync.host).as_secs_f64();
        let guest_elapsed_s = now.guest_s - self.last_sync.guest_s;
        self.last_sync = now;
        // The difference is the time that the guest missed while paused. Jumps do not affect monotonic clocks, so this
        // relative move preserves any jump that is active.
        self.move_by(host_elapsed_s - guest_elapsed_s).await.map(drop)
    }
}

impl PlanClock {
    /// Starts the clock program if the plan needs it. Called before the plan and after each of its power cuts. A
    /// failure is only logged, because an unresponsive guest can still be paused.
    pub(super) async fn prepare(&self, vm: &Vm, servers: Option<&dyn PlanServers>) {
        if (self.has_pauses || self.has_jumps) && vm.has_capability(|can| can.clock) {
            let started = ClockSetter::start(vm, self.has_jumps, servers);
            let started = self.try_or_warn(vm, Instant::now(), started).await;
            *self.setter.lock().await = started;
        }
    }

    pub(super) fn current_boot(&self) -> MemberBoot {
        let earlier_cuts = self.power_cuts.load(Ordering::Relaxed);
        MemberBoot { power_cuts: self.power_cuts.clone(), earlier_cuts }
    }

    pub(super) fn note_power_cut(&self) {
        self.power_cuts.fetch_add(1, Ordering::Relaxed);
    }

    /// Advances the wall clock by the time that the guest spent paused. Later steps may pause the guest again before it
    /// replies, so the timeout does not start until `plan_end`.
    pub(super) async fn catch_up(&self, vm: &Vm, plan_end: Instant) {
        let mut slot = self.setter.lock().await;
        if let Some(setter) = &mut *slot
            && self.try_or_warn(vm, plan_end, setter.catch_up()).await.is_none()
        {
            // Do not use the program again. After a timeout, its late reply would be taken for the next one.
            *slot = None;
        }
    }

    /// Moves the clock by `by_ms`, unless a power cut has ended `boot`.
    pub(super) async fn jump(&self, vm: &Vm, by_ms: i64, boot: &MemberBoot) -> Result<()> {
        let mut slot = self.setter.lock().await;
        if boot.has_ended() {
            return Ok(());
        }
        #[expect(clippy::cast_precision_loss, reason = "100 years in ms need only 42 bits")]
        let has_jumped = match &mut *slot {
            Some(setter) => setter.move_by(by_ms as f64 / 1000.0).await.is_ok(),
            None => false,
        };
        // A test may have killed the program. `clock_jump` starts a new one, and records the jump on the timeline.
        let jumped =
            if has_jumped { vm.record_clock_jump(by_ms).await } else { vm.clock_jump(by_ms).await };
        // A power cut does not wait for a jump in flight. It also undoes the jump, so that failure does not matter.
        if boot.has_ended() { Ok(()) } else { jumped }
    }

    /// Runs `work` with a timeout that starts at `since` or now, whichever is later. On failure, returns `None` and
    /// logs a warning, unless the plan cut the power in the meantime.
    async fn try_or_warn<T>(
        &self,
        vm: &Vm,
        since: Instant,
        work: impl Future<Output = Result<T>>,
    ) -> Option<T> {
        let boot = self.current_boot();
        let deadline = since.max(Instant::now()) + timeouts::CLOCK_ANSWER;
        let reason = match timeout_at(deadline, work).await {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(e)) => e.line(),
            Err(_) => "timed out".to_owned(),
        };
        if !boot.has_ended() {
            log::warn!("the clock of {} may be off: {reason}", vm.label());
        }
        None
    }
}
