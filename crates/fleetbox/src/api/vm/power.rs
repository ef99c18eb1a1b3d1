//! Controls a [`Vm`] from outside: stop, power cut, power on, reboot, reset, pause, resume and the memory balloon.
//!
//! Stopping ends the VMM, so [`Vm::power_on`] is a new start whose result is attached to the existing handle. A reboot
//! or reset stays within the same VMM, and counts as complete once the guest responds with a new boot ID. Nothing here
//! creates or destroys a VM.
//!
//! The *holder* is the process that runs the cluster's VMs. A handle's *hold* is its connection to the holder, which
//! keeps the VM running. A *detached* VM keeps running without any hold. The *agent* is a process in the guest that
//! runs commands without SSH. In a test, `save_findings` searches the guest's logs for problems, such as a kernel oops,
//! before a stop or reboot loses them.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{State, Vm};
use crate::api::vm::watcher::save_findings_before_cut;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, ProgressSink, Stage};
use crate::base::timeouts;
use crate::control::message::MemberAction;
use crate::engine::held::WatchedHold;
use crate::model::agent::Via;
#[cfg(doc)]
use crate::model::machine::Capabilities;
use crate::model::spec::MEMORY_MIB_MIN;
use crate::ssh::agent;

/// How long the console may be silent between the old kernel's last line and the next boot. Emulated firmware needs a
/// few seconds of that.
const RESTART_SILENCE_MAX: Duration = Duration::from_secs(90);
/// Prints the random ID that the kernel generates at each boot (random(4)).
const READ_BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";

impl Vm {
    /// Calls `f` with progress events from every later [reboot](Vm::reboot), [reset](Vm::reset) and
    /// [`power_on`](Vm::power_on) through this handle or its clones. `f` must return quickly.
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

    pub(crate) fn progress(&self) -> ProgressSink {
        unpoisoned(&self.inner.progress).clone()
    }

    /// Shuts the VM down gracefully by pressing its power button, and cuts the power if it is still running after 60 s.
    ///
    /// If the guest does not react within a tenth of that time, fleetbox also requests a shutdown from inside. A paused
    /// VM is resumed first. The disk is kept for [`Vm::power_on`]. Does nothing if the VM is already stopped.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
    pub async fn stop(&self) -> Result<()> {
        self.stop_within(timeouts::STOP_GRACE).await
    }

    /// Like [`Vm::stop`], with a custom grace period. Zero cuts the power immediately.
    ///
    /// # Errors
    /// Same as [`Vm::stop`].
    pub async fn stop_within(&self, grace: Duration) -> Result<()> {
        // Reading the guest's logs for the health check takes time. A caller who shortens the grace period does not
        // want to wait for that, and a power cut must be immediate.
        if grace >= timeouts::STOP_GRACE {
            self.save_findings().await;
        }
        self.session.close();
        self.engine().stop(self.id(), grace).await.map_err(|e| self.label_error(e))
    }

    /// Stops the VM immediately, as if its plug had been pulled. Does nothing if the VM is already stopped.
    ///
    /// Data that the guest synced is safe on disk. Unsynced data may be lost or partly written; on a
    /// [durable](crate::VmBuilder::durable) disk, it is always lost. The next start boots from this disk. An
    /// [ephemeral](crate::VmBuilder::ephemeral) VM only keeps its disk while a handle holds it.
    ///
    /// In a test, the guest's journal is checked first, because the cut loses it. That is skipped if the VM has a
    /// durable disk or one of the test's commands is running, so that the delay cannot hide a lost write.
    ///
    /// If the future is dropped after the request was sent, the power is still cut.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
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
        Box::pin(save_findings_before_cut(std::slice::from_ref(self))).await;
        self.stop_within(Duration::ZERO).await
    }

    /// Like [`Vm::power_cut`], but simulates torn and reordered writes. Durable disks keep about half of their
    /// unflushed 4 KiB blocks, chosen by `seed`.
    ///
    /// # Errors
    /// Fails up front with [`ErrorKind::Unsupported`] if no disk is durable, or [`ErrorKind::NotRunning`] if the VM is
    /// not running. Fails later if the host cannot write the surviving blocks.
    pub async fn power_cut_torn(&self, seed: u64) -> Result<()> {
        // This fails unless a disk is durable.
        self.durable_disks(None).await?;

        let vms = vec![self.id().name];
        // With `false`, the VM stays off instead of booting again when this request ends.
        self.inner
            .client
            .power_cut(vms, Some(seed), false)
            .await
            .map_err(|e| self.label_error(e))?;
        // The holder has cut the power. The ordinary path still has to close this handle's connections.
        self.power_cut().await
    }

    /// Boots a stopped VM from its disks and waits until it responds. A running VM is not rebooted.
    ///
    /// This handle and its clones become usable again. The VM is [detached](crate::VmBuilder::detached) if this handle
    /// started it that way or came from [`Vm::find`].
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the VM was destroyed, or any error from
    /// [`VmBuilder::start`](crate::VmBuilder::start).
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
        // A start would create a VM that does not exist, so check that it has not been destroyed.
        self.engine().find(self.id().name).await?;

        // A start with `detached` would also detach a VM that is already running, so it is only set for a stopped one.
        let detached =
            self.inner.detached.load(Ordering::Relaxed) && self.state().await? == State::Stopped;
        let request = self.builder_for_restart().detached(detached).request()?;
        let engine = self.engine().with_progress([self.progress()]);
        let request = engine.send_files(request).await?;
        let mut launched = engine.start(request).await?;

        // Take only the new hold, and keep the old session, which this handle's clones share.
        let (_, hold) = engine.take_over(&mut launched.value).await?;
        let new_hold = WatchedHold::new(hold, self.id().name, &self.session)?;
        let old_hold = unpoisoned(&self.inner.held).replace(new_hold);
        if let Some(old_hold) = old_hold {
            // If the old hold were simply dropped, its watcher would conclude that the holder has exited, and cut off
            // the session's connections.
            old_hold.retire().await;
        }
        self.session.reopen();
        Ok(())
    }

    /// Calls [`Vm::stop`] and then [`Vm::power_on`]. Unlike [`Vm::reboot`], this reloads the VM's fixtures and
    /// [kernel](crate::VmBuilder::kernel).
    ///
    /// # Errors
    /// Same as [`Vm::stop`] and [`Vm::power_on`].
    pub async fn power_cycle(&self) -> Result<()> {
        self.stop().await?;
        self.power_on().await
    }

    /// Reboots the guest and waits until it responds again. A paused VM is resumed first.
    ///
    /// If the guest is unresponsive or refuses to reboot, the VM is [reset](Vm::reset) instead. It is also reset, once,
    /// if it stays silent for 90 s after the kernel has shut down; this appears on the timeline. Either kind of reset
    /// is reported as a [`Progress::Note`].
    ///
    /// The guest must accept a login afterwards. If this handle goes [through the agent](Vm::via), it is enough that
    /// the boot ends.
    ///
    /// # Errors
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::TimedOut`] if the guest does not respond again within ten minutes or, if
    ///   `FLEETBOX_BOOT_TIMEOUT` is set, within that time from the start of its new boot. The error comes sooner, with
    ///   the likely cause, if the boot has ended, the console has been silent for 30 s, and a login is refused.
    pub async fn reboot(&self) -> Result<()> {
        if self.state().await? == State::Paused {
            self.resume().await?;
        }
        self.require_agent_if_chosen()?;

        // The old boot ID tells the next boot from this one. A guest that cannot even print it could not run the reboot
        // command either, so it is reset.
        let mut read_id = self.shell(READ_BOOT_ID);
        let old_boot_id = match read_id.prefer_agent().run().await {
            Ok(output) => output.stdout_text(),
            Err(e) if e.kind() == ErrorKind::NotRunning => return Err(e),
            Err(e) => return self.reset_instead(&e.line()).await,
        };
        self.save_findings().await;

        // A lean guest boots without systemd. Its small init reboots on SIGINT.
        let line = if self.record().is_lean() { "kill -INT 1" } else { "systemctl reboot" };
        let outcome = self.command("sh").args(["-c", line]).sudo().prefer_agent().output().await;
        // A shutdown that has begun may kill the command with a signal (a code from 128), or close the connection
        // before the status arrives. Only an ordinary failure code means that the guest refused. Anything else proves
        // nothing, so the new boot ID decides.
        if let Ok(output) = outcome
            && output.status.code().is_some_and(|code| (1..128).contains(&code))
        {
            return self.reset_instead(&format!("`{line}` ended with {}", output.status)).await;
        }
        self.wait_for_next_boot(Some(&old_boot_id)).await
    }

    /// Fails if this handle uses the agent but the VM has none. The handle could never see the next boot finish.
    fn require_agent_if_chosen(&self) -> Result<()> {
        match self.session.via() {
            Via::Agent => self.session.agent_state().require().map_err(|e| self.label_error(e)),
            Via::Ssh => Ok(()),
        }
    }

    /// Resets a guest that cannot reboot, with a note, because the caller must learn that no shutdown took place.
    async fn reset_instead(&self, reason: &str) -> Result<()> {
        self.progress().note(format!(
            "{} cannot reboot, so it is being reset without a shutdown: {reason}",
            self.label()
        ));
        self.press_reset().await
    }

    /// Presses the reset button and waits until the guest responds again. A paused VM is resumed.
    ///
    /// The guest does not shut down, so data that is only in memory is lost. The disks stay powered, so unlike with
    /// [`Vm::power_cut`], a durable disk keeps every write that it has received.
    ///
    /// # Errors
    /// Same as [`Vm::reboot`].
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.reset().await?;
    /// assert_eq!(vm.ssh("systemctl is-system-running --wait").await?, "running");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reset(&self) -> Result<()> {
        self.require_agent_if_chosen()?;
        Box::pin(save_findings_before_cut(std::slice::from_ref(self))).await;
        self.press_reset().await
    }

    async fn press_reset(&self) -> Result<()> {
        self.act(MemberAction::Reset).await?;
        self.wait_for_next_boot(None).await
    }

    /// Waits until the guest is usable again, and reports the stages of its boot as progress events.
    ///
    /// `old_boot_id` is `None` after a reset, which ends the old boot at once, so that any response is from the new
    /// one.
    async fn wait_for_next_boot(&self, old_boot_id: Option<&str>) -> Result<()> {
        let progress = self.progress();
        let engine = self.engine().with_progress([self.progress()]);
        let is_reset = old_boot_id.is_none();
        self.warn_about_old_builds().await;
        progress.begin(Stage::Firmware);

        // The polling has no time limit of its own. The engine follows the console meanwhile: it returns `Ok` when the
        // boot has taken too long, and an error as soon as it is clear that the guest will not come back.
        tokio::select! {
            outcome = self.poll_for_new_boot_id(old_boot_id) => {
                outcome?;
                progress.send(Progress::Ready);
                return Ok(());
            }
            timed_out = engine.follow_reboot(self.id(), is_reset) => timed_out.map_err(|e| self.label_error(e))?,
        }

        let error = Error::new(ErrorKind::TimedOut, "the guest did not respond after the reboot");
        let console = self.inner.record.console_log_hint();
        let hint =
            format!("read {console}; give a slow host more time with FLEETBOX_BOOT_TIMEOUT=900");
        Err(self.label_error(error.detail(self.console_tail().await).hint(hint)))
    }

    /// Tells a user with a custom kernel or modules that a reboot does not load new builds. It stays in the same VMM,
    /// which still has the files that it was started with.
    async fn warn_about_old_builds(&self) {
        if !self.record().spec.has_own_kernel_code() {
            return;
        }
        // `given_code` lists the builds that the VM got at its start. `None` selects all modules, not just loaded ones.
        let warning = match self.engine().given_code(self.id(), None).await {
            Ok(Some(code)) if !code.was_uploaded => {
                let Some(path) = code.rebuilt_path() else { return };
                format!(
                    "{} was rebuilt, but a reboot keeps the old kernel and modules",
                    path.display()
                )
            }
            // The engine cannot tell whether anything was rebuilt, for example because the files were uploaded to it.
            _ => "a reboot keeps the kernel and modules that the VM was started with".to_owned(),
        };
        self.progress()
            .note(format!("{warning}; to load new builds, stop the VM and start it again"));
    }

    /// Polls the guest until it is usable and its boot ID differs from the old one. A guest that is shutting down may
    /// still respond, so a response alone is not enough.
    async fn poll_for_new_boot_id(&self, old_boot_id: Option<&str>) -> Result<()> {
        self.session.reset();
        let mut backoff = timeouts::REBOOT_POLL;
        let mut hang_detector = RestartHangDetector::default();
        loop {
            backoff.pause().await;
            if hang_detector.needs_reset(&self.console_tail().await, Instant::now()) {
                self.progress().note(format!(
                    "{} hung between shutdown and boot, so it is being reset",
                    self.label()
                ));
                self.act(MemberAction::Reset).await?;
            }

            match self.id_of_usable_boot().await {
                Ok(id) if old_boot_id != Some(id.as_str()) => return Ok(()),
                // Waiting cannot help if the VM has stopped, or if something else answers at its address.
                Err(e)
                    if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HostKeyMismatch) =>
                {
                    return Err(e);
                }
                // The guest is still in the old boot, or does not respond yet. A connection to the old boot would not
                // survive the reboot, so the next attempt opens a new one.
                _ => self.session.reset(),
            }
        }
    }

    /// Reads the boot ID. This only succeeds once the guest accepts a login or, through the agent, once its boot has
    /// ended.
    async fn id_of_usable_boot(&self) -> Result<String> {
        match self.session.via() {
            Via::Agent => agent::finished_boot_id(&self.session).await,
            // `polling` skips the slow search for the cause of a failed login, which is expected during a boot.
            Via::Ssh => Ok(self.shell(READ_BOOT_ID).polling().run().await?.stdout_text()),
        }
    }

    /// Pauses the VM's CPUs, preserving its memory. Does nothing if the VM is already paused.
    ///
    /// The guest is frozen by the time this returns. Calls to it block until [`Vm::resume`] or until they time out. SSH
    /// connections are dropped after five minutes of silence (`FLEETBOX_GUEST_SILENCE`). [`Vm::stop`], [`Vm::reboot`],
    /// [`Vm::reset`] and starting the same VM again all resume it first. Pausing flushes
    /// [durable](crate::VmBuilder::durable) disks.
    ///
    /// The guest clock may stop during the pause. [`Vm::resume`] corrects it, provided that the guest was responsive
    /// beforehand. If the VM is resumed another way, such as by a start, its clock may be behind.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::pause`] (checked up front).
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.pause().await?;
    /// assert_eq!(vm.state().await?, fleetbox::State::Paused);
    /// // … check how the other members react …
    /// vm.resume().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn pause(&self) -> Result<()> {
        self.require_capability("pause", |can| can.pause)?;
        // The guest saves its clock's offset, from which `resume` corrects the clock. That takes a command, which a
        // guest that is already paused would not answer.
        if self.state().await? == State::Running {
            self.save_clock_offset().await;
        }
        self.act(MemberAction::Pause).await
    }

    /// Resumes a [paused](Vm::pause) VM and corrects its clock. Does nothing if the VM is not paused.
    ///
    /// # Errors
    /// Same as [`Vm::pause`].
    pub async fn resume(&self) -> Result<()> {
        self.require_capability("resume", |can| can.pause)?;
        let is_paused = self.state().await? == State::Paused;
        self.act(MemberAction::Resume).await?;
        if is_paused {
            self.restore_clock_offset().await;
        }
        Ok(())
    }

    /// Reclaims `mib` MiB of guest memory by inflating the memory balloon. Pass 0 to give it all back. Calls are not
    /// cumulative. The setting survives reboots and lasts until the next call or until the VM stops.
    ///
    /// This returns as soon as the VMM accepts the request. The guest driver then releases as much of the memory as it
    /// can over the next few seconds, which you can watch in `/proc/meminfo`. A guest that runs out of memory kills
    /// processes.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::balloon`] (checked up front).
    /// - [`ErrorKind::InvalidSpec`] if the guest would have less than 128 MiB left (checked up front).
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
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
        self.require_capability("reclaim guest memory", |can| can.balloon)?;
        let memory_mib = self.inner.record.spec.memory_mib;
        let max_mib = memory_mib.saturating_sub(MEMORY_MIB_MIN);
        if mib > max_mib {
            return Err(self.label_error(Error::refused(
                format!(
                    "reclaiming {mib} of {memory_mib} MiB would leave the guest too little memory"
                ),
                format!("reclaim at most {max_mib} MiB"),
            )));
        }
        self.act(MemberAction::Balloon { mib }).await
    }
}

/// Detects a VM that hangs between the old kernel's last console line and the first line of its next boot.
///
/// That has happened with OVMF 2022.11 under QEMU 7.2's emulation, for an unknown reason. The file systems are
/// unmounted by then, so a reset loses nothing.
#[derive(Default)]
struct RestartHangDetector {
    /// Since when the console has ended with the kernel's last line.
    silent_since: Option<Instant>,
    has_reported: bool,
}

impl RestartHangDetector {
    /// Takes the current end of the console, and returns whether to reset the VM. Returns true at most once.
    fn needs_reset(&mut self, console: &str, now: Instant) -> bool {
        if !console.trim_end().ends_with("reboot: machine restart") {
            self.silent_since = None;
            return false;
        }

        let silent_since = *self.silent_since.get_or_insert(now);
        if self.has_reported || now - silent_since < RESTART_SILENCE_MAX {
            return false;
        }
        self.has_reported = true;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_silence_after_the_shutdown_is_a_hang() {
        let down = "[  119.355216] reboot: machine restart\n";
        let boots = format!("{down}BdsDxe: loading Boot0001");
        let mut watch = RestartHangDetector::default();
        let began = Instant::now();
        let looks = (0..).zip(["Stopping", "Stopping", down, &boots, down, down, down]);
        let hangs = looks.map(|(n, said)| watch.needs_reset(said, began + RESTART_SILENCE_MAX * n));
        assert_eq!(hangs.collect::<Vec<_>>(), [false, false, false, false, false, true, false]);
    }
}
