//! Owns what a user can do to a running [`Vm`] from outside: stop, power cut, reboot, reset, pause, resume, balloon and
//! clock. It must not create or destroy a VM.

use std::time::{Duration, Instant};

use super::{State, Vm};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, ProgressSink, Stage};
use crate::base::timeouts;
use crate::control::message::MemberAction;
use crate::engine::held::WatchedHold;
use crate::model::machine::{Backend, Capabilities};
use crate::model::spec::MEMORY_MIB_MIN;

/// How long the console may be silent between a kernel's last line and the next boot. An emulated firmware takes some seconds.
const RESTART_SILENCE: Duration = Duration::from_secs(90);

impl Vm {
    /// Calls `f` with the events of each later [reboot](Vm::reboot), [reset](Vm::reset) and [`power_on`](Vm::power_on) by this
    /// handle and its clones. `f` must return quickly.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.on_progress(|event| eprintln!("{event:?}"));
    /// vm.reboot().await
    /// # }
    /// ```
    pub fn on_progress(&self, f: impl Fn(Progress) + Send + Sync + 'static) {
        *unpoisoned(&self.inner.progress) = ProgressSink::new(f);
    }

    fn progress(&self) -> ProgressSink {
        unpoisoned(&self.inner.progress).clone()
    }

    /// Stops the VM politely: presses its power button, and cuts its power if it still runs after 60 s. A guest that shows
    /// no reaction within a tenth of that time is also asked over SSH. The disk stays
    /// for [`Vm::power_on`]. A paused VM is resumed first, so that it can react. Does nothing if the VM is stopped.
    ///
    /// # Errors
    /// If the holder does not answer.
    pub async fn stop(&self) -> Result<()> {
        self.stop_within(timeouts::STOP_GRACE).await
    }

    /// [`Vm::stop`] with a grace time of the caller's choice. Zero cuts the power at once.
    ///
    /// # Errors
    /// The errors of [`Vm::stop`].
    pub async fn stop_within(&self, grace: Duration) -> Result<()> {
        // A caller who gives less time wants the guest gone, and a power cut must come at once.
        if grace >= timeouts::STOP_GRACE {
            self.save_findings().await;
        }
        self.inner.session.close();
        self.engine().stop(self.id(), grace).await.map_err(|e| self.mine(e))
    }

    /// Cuts the power: ends the VM at once, as if its plug were pulled. Data that the guest synced is on the disk. Data
    /// that it did not sync may be lost or half written; if the VM is [durable](crate::VmBuilder::durable), it is
    /// always lost. The next start boots this disk; an [ephemeral](crate::VmBuilder::ephemeral) VM keeps it only while
    /// a handle holds the VM. Does nothing if the VM is stopped.
    ///
    /// If the future is dropped after the request was sent, the power is still cut.
    ///
    /// # Errors
    /// If the holder does not answer.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.ssh("echo kept > kept && sync && echo perhaps > perhaps").await?;
    /// vm.power_cut().await?;
    /// let vm = fleetbox::Vm::start(vm.name()).await?;
    /// assert_eq!(vm.ssh("cat kept").await?, "kept");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn power_cut(&self) -> Result<()> {
        self.stop_within(Duration::ZERO).await
    }

    /// [`Vm::power_cut`], but the durable disks keep about half of their unflushed blocks of 4 KiB, which the seed chooses.
    /// Writes are thus reordered and torn.
    ///
    /// # Errors
    /// Before any work: [`ErrorKind::Unsupported`] if no disk is durable; [`ErrorKind::NotRunning`]. Later: if the host
    /// cannot write the blocks that are kept.
    pub async fn power_cut_torn(&self, seed: u64) -> Result<()> {
        self.durable_disks(None).await?;
        self.inner
            .client
            .power_cut(vec![self.id().name], Some(seed), false)
            .await
            .map_err(|e| self.mine(e))?;
        self.power_cut().await
    }

    /// Starts a VM that has ended again, from its disks, and waits until it answers. This handle and its clones work again
    /// afterwards. The machine is [detached](crate::VmBuilder::detached) if this handle's start asked for that, or if the
    /// handle was [found](Vm::find). A running VM is not booted again.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM was destroyed, and those of [`VmBuilder::start`](crate::VmBuilder::start).
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.power_cut().await?;
    /// vm.power_on().await?;
    /// vm.ssh("systemctl is-active postgresql").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn power_on(&self) -> Result<()> {
        self.engine().find(self.id().name).await?;
        let detached = self.inner.detached && self.state().await? == State::Stopped;
        let request = self.builder_again().detached(detached).request()?;
        let engine = self.engine().telling([self.progress()]);
        let mut launched = engine.start(engine.send_files(request).await?).await?;
        let (_, hold) = engine.take_over(&mut launched.value).await?;
        let held = WatchedHold::new(hold, self.id().name, &self.inner.session)?;
        let before = unpoisoned(&self.inner.held).replace(held);
        if let Some(before) = before {
            before.retire().await;
        }
        self.inner.session.reopen();
        Ok(())
    }

    /// Does [`Vm::stop`] and then [`Vm::power_on`]. Unlike [`Vm::reboot`] this reads the VM's fixtures and its
    /// [kernel](crate::VmBuilder::kernel) again.
    ///
    /// # Errors
    /// The errors of [`Vm::stop`] and [`Vm::power_on`].
    pub async fn power_cycle(&self) -> Result<()> {
        self.stop().await?;
        self.power_on().await
    }

    /// Asks the guest to reboot and waits until it answers again. A paused VM is resumed first. If the guest does not
    /// answer or refuses, this is a [reset](Vm::reset). A machine that stays silent for 90 s after its kernel has shut
    /// down is reset, too, once; the timeline shows that. Each such reset is reported as a [`Progress::Note`].
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`]; [`ErrorKind::TimedOut`] if the guest does not answer again within ten minutes.
    pub async fn reboot(&self) -> Result<()> {
        if self.state().await? == State::Paused {
            self.resume().await?;
        }
        let before = match self.boot_id().await {
            Ok(id) => id,
            Err(e) if e.kind() == ErrorKind::NotRunning => return Err(e),
            Err(e) => return self.reset_instead(&e.line()).await,
        };
        self.save_findings().await;
        let line = if self.record().is_lean() {
            "sudo -n sh -c 'kill -INT 1'"
        } else {
            "sudo -n systemctl reboot"
        };
        match self.shell(line).output().await {
            // An exit code below 128 means that systemctl refused. A shutdown that has begun ends the command by a
            // signal.
            Ok(output) if output.status.code().is_some_and(|code| (1..128).contains(&code)) => {
                return self.reset_instead(&format!("`{line}` ended with {}", output.status)).await;
            }
            // sshd may end the session before the command's status arrives. Only a new boot id proves the reboot.
            _ => {}
        }
        self.booted_again(Some(&before)).await
    }

    /// Resets a guest that cannot reboot. The caller must learn that no shutdown took place.
    async fn reset_instead(&self, why: &str) -> Result<()> {
        self.progress().note(format!(
            "{} cannot reboot, and is reset without a shutdown: {why}",
            self.label()
        ));
        self.reset().await
    }

    /// Presses the reset button and waits until the guest answers again. The guest is not asked: data that is only in its
    /// memory is lost. The disks stay powered, so unlike [`Vm::power_cut`] this loses no write that a durable disk has
    /// received. A paused VM is resumed.
    ///
    /// # Errors
    /// The errors of [`Vm::reboot`].
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.reset().await?;
    /// assert_eq!(vm.ssh("systemctl is-system-running --wait").await?, "running");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reset(&self) -> Result<()> {
        self.act(MemberAction::Reset).await?;
        self.booted_again(None).await
    }

    /// Waits until the guest answers and its boot id is not `before`.
    async fn booted_again(&self, before: Option<&str>) -> Result<()> {
        let (progress, engine) = (self.progress(), self.engine().telling([self.progress()]));
        progress.begin(Stage::Firmware);
        tokio::select! {
            answered = self.answers_again(before) => return answered.inspect(|()| progress.send(Progress::Ready)),
            late = engine.follow_reboot(self.id()) => late?,
        }
        let error = Error::new(ErrorKind::TimedOut, "the guest did not answer after the reboot");
        let hint = format!("read {}", self.inner.record.console_place());
        Err(self.mine(error.detail(self.console_tail().await).hint(hint)))
    }

    async fn answers_again(&self, before: Option<&str>) -> Result<()> {
        self.inner.session.reset();
        let mut backoff = timeouts::REBOOT_POLL;
        let mut restart = RestartWatch::default();
        loop {
            backoff.pause().await;
            if restart.hangs(&self.console_tail().await, Instant::now()) {
                self.progress().note(format!(
                    "{} hangs between its shutdown and its boot, and is reset",
                    self.label()
                ));
                self.act(MemberAction::Reset).await?;
            }
            match self.boot_id().await {
                Ok(id) if before != Some(&id) => return Ok(()),
                Err(e)
                    if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HostKeyMismatch) =>
                {
                    return Err(e);
                }
                // The guest is still in the old boot, or does not answer yet.
                _ => self.inner.session.reset(),
            }
        }
    }

    /// An id that the kernel draws at each boot (random(4)).
    async fn boot_id(&self) -> Result<String> {
        self.ssh("cat /proc/sys/kernel/random/boot_id").await
    }

    /// Stops the VM's CPUs; its memory stays as it is. Does nothing if the VM is paused. When this returns, the guest
    /// does nothing any more. Calls to it wait until [`Vm::resume`] or until their own time limits; SSH connections are
    /// given up after five minutes of silence (`FLEETBOX_GUEST_SILENCE`).
    /// [`Vm::stop`], [`Vm::reboot`], [`Vm::reset`] and a start of the same name
    /// resume a paused VM first. A pause flushes [durable](crate::VmBuilder::durable) disks.
    ///
    /// The guest's clock may stop meanwhile. [`Vm::resume`] sets it right if the guest answered before the pause. After
    /// another way to resume it, such as a start, the clock may be slow.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] before any work if the backend lacks [`Capabilities::pause`];
    /// [`ErrorKind::NotRunning`].
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.pause().await?;
    /// assert_eq!(vm.state().await?, fleetbox::State::Paused);
    /// // … how do the others take it? …
    /// vm.resume().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn pause(&self) -> Result<()> {
        self.able("pause", |can| can.pause)?;
        // A guest that stands still already would not answer.
        if self.state().await? == State::Running {
            self.note_clock().await;
        }
        self.act(MemberAction::Pause).await
    }

    /// Resumes a [paused](Vm::pause) VM, and returns when its clock is right again. Does nothing if the VM is not paused.
    ///
    /// # Errors
    /// The errors of [`Vm::pause`].
    pub async fn resume(&self) -> Result<()> {
        self.able("resume", |can| can.pause)?;
        let is_paused = self.state().await? == State::Paused;
        self.act(MemberAction::Resume).await?;
        if is_paused {
            self.set_clock_right().await;
        }
        Ok(())
    }

    /// Takes `mib` MiB of memory away from the guest by inflating a balloon in it; 0 gives all memory back. The amount
    /// counts from the VM's full memory, whatever an earlier call took. It applies until the next call or until the VM
    /// ends, even across reboots.
    ///
    /// Returns when the monitor has accepted the request. The guest's driver gives the memory up within the next
    /// seconds, as far as it can; `/proc/meminfo` in the guest shows how far. A guest that has too little memory left
    /// kills processes.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] before any work if the backend lacks [`Capabilities::balloon`];
    /// [`ErrorKind::InvalidSpec`] before any work if the guest would have less than 128 MiB left;
    /// [`ErrorKind::NotRunning`].
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("small").memory_mib(1024).start().await?;
    /// vm.set_balloon_mib(512).await?;
    /// // … the guest has half of its memory …
    /// vm.set_balloon_mib(0).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_balloon_mib(&self, mib: u32) -> Result<()> {
        self.able("take memory from a guest", |can| can.balloon)?;
        let memory_mib = self.inner.record.spec.memory_mib;
        let most_mib = memory_mib.saturating_sub(MEMORY_MIB_MIN);
        if mib > most_mib {
            return Err(self.mine(Error::refused(
                format!("too little would be left if {mib} of {memory_mib} MiB were taken"),
                format!("take at most {most_mib} MiB"),
            )));
        }
        self.act(MemberAction::Balloon { mib }).await
    }

    pub(super) async fn act(&self, action: MemberAction) -> Result<()> {
        self.inner.client.act(&self.inner.record.name, action).await.map_err(|e| self.mine(e))
    }

    /// Fails with [`ErrorKind::Unsupported`] if the VM's backend lacks a capability. `what` reads on after "cannot".
    pub(crate) fn able(&self, what: &str, asked: impl FnOnce(Capabilities) -> bool) -> Result<()> {
        if self.is_able(asked) {
            return Ok(());
        }
        let backend = self.backend();
        Err(self.mine(
            Error::new(ErrorKind::Unsupported, format!("the backend {backend} cannot {what}"))
                .hint(
                    "start a VM that `needs` this capability; a backend that has it then runs it",
                ),
        ))
    }

    pub(crate) fn is_able(&self, asked: impl FnOnce(Capabilities) -> bool) -> bool {
        asked(self.backend().capabilities())
    }

    pub(crate) fn backend(&self) -> Backend {
        self.inner.record.backend
    }
}

/// Notices a machine that does not get from its kernel's last line to the first one of its next boot. That happened with
/// OVMF 2022.11 in QEMU 7.2's emulation, for an unknown reason. The file systems are unmounted by then, so a reset loses
/// nothing.
#[derive(Default)]
struct RestartWatch {
    silent_since: Option<Instant>,
    is_told: bool,
}

impl RestartWatch {
    /// Whether the machine with that console needs a reset now. The answer is yes only once.
    fn hangs(&mut self, console: &str, now: Instant) -> bool {
        let is_down = console.trim_end().ends_with("reboot: machine restart");
        self.silent_since = is_down.then(|| self.silent_since.unwrap_or(now));
        let hangs = self.silent_since.is_some_and(|since| now - since >= RESTART_SILENCE);
        hangs && !std::mem::replace(&mut self.is_told, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_silence_after_the_shutdown_is_a_hang() {
        let down = "[  119.355216] reboot: machine restart\n";
        let boots = format!("{down}BdsDxe: loading Boot0001");
        let (mut watch, began) = (RestartWatch::default(), Instant::now());
        let looks = (0..).zip(["Stopping", "Stopping", down, &boots, down, down, down]);
        let hangs = looks.map(|(n, said)| watch.hangs(said, began + RESTART_SILENCE * n));
        assert_eq!(hangs.collect::<Vec<_>>(), [false, false, false, false, false, true, false]);
    }
}
