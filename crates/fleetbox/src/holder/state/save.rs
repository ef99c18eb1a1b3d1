//! Saves members in a consistent snapshot, and gives a restored guest its new identity.
//!
//! Before a save, the caller starts a helper in each guest, which is saved while it waits for a request. The helper in
//! the original VM is then told to exit. Its copy in a *fork*, a VM restored from the snapshot, gets a new identity and
//! the current time over an [`IdentityChannel`], which works while the fork is still disconnected, so that no address
//! appears twice on a network.
//!
//! The plans determine what is saved and which identity a guest gets. The backend does the actual saving.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::clock::GuestClockSync;
use super::{HolderState, Member, identity};
use crate::base::erased::task::{self, TaskSet};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::boot::IDENTITY_HINT;
use crate::base::text::hex;
use crate::holder::backend::contract::{BackendVm, SaveBarrier, SaveOutcome};
use crate::holder::backend::{self, exit};
use crate::holder::net::IdentityChannel;
use crate::model::plan::BootPlan;
use crate::model::saved::{Identity, Mount, Restore, SavePlan};
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;

/// How long a restored guest may take to change its identity. An emulated guest takes some 20 ms; the rest is for a
/// busy host.
const IDENTITY_TIMEOUT: Duration = Duration::from_mins(3);
/// How long the helper may take to acknowledge that it can stop waiting. Without a reply, it is assumed not to be
/// waiting.
const HELPER_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the helper may take to finish. A busy guest spends most of that time starting its timers.
const HELPER_DONE_TIMEOUT: Duration = Duration::from_mins(3);
/// The number of attempts to set the clock before an inexact result is accepted on an overloaded host.
const CLOCK_TRIES: u32 = 64;

/// Why one member was not saved.
struct SaveFailure {
    error: Error,
    /// Whether the member only gave up because another had failed.
    is_consequence: bool,
}

impl HolderState {
    /// Checks that the members can be saved, and returns their boot plans. Hot-plugged NICs prevent a save, because
    /// they are not in the plan, from which the restoring VMM gets its devices.
    pub(in crate::holder) fn savable(&self, plans: &[SavePlan]) -> Result<Vec<BootPlan>> {
        let plan_of = |plan: &SavePlan| {
            let read = |member: &Member| (member.plan.clone(), member.attached.is_empty());
            match self.read_running(&plan.vm, read)? {
                (plan, true) => Ok(plan),
                (_, false) => Err(attached_nics_error(&plan.vm)),
            }
        };
        plans.iter().map(plan_of).collect()
    }

    /// Saves the members at one common instant, and returns their boot plans.
    ///
    /// Without `preparation`, the caller has already started the helper in each guest. With it, the save is *early*: to
    /// save time, memory is copied while the helpers are still starting, but the saved instant comes after
    /// `preparation` resolves. It yields true once the helpers are running, or false if the caller has given up.
    pub(in crate::holder) async fn save(
        self: &Arc<Self>,
        plans: Vec<SavePlan>,
        preparation: Option<BoxFuture<'_, bool>>,
    ) -> Result<Vec<BootPlan>> {
        let running = self.savable(&plans)?;
        // No VM resumes until all have paused, so a frame cannot count as received in one member's snapshot and as
        // unsent in another's.
        let barrier = SaveBarrier::new(plans.len());
        let is_early = preparation.is_some();
        let mut saves = TaskSet::new();
        for plan in plans {
            let state = self.clone();
            let barrier = barrier.for_one_vm();
            saves.spawn(async move {
                let saved = state.save_one(&plan, is_early, &barrier).await;
                if saved.is_err() {
                    barrier.fail();
                }
                // The helper must be released even after a failure, but an early save can fail before the helper has
                // started, so wait for that first.
                barrier.prepared().await;
                state.release_helper(&plan).await;
                saved.map_err(|error| SaveFailure { error, is_consequence: barrier.has_given_up() })
            });
        }
        let is_prepared = match preparation {
            Some(preparation) => preparation.await,
            None => true,
        };
        barrier.set_prepared(is_prepared);
        let mut failures = Vec::new();
        while let Some(joined) = saves.join_next().await {
            let died = |e| SaveFailure {
                error: Error::new(ErrorKind::Internal, "the task that saves a member died")
                    .source(e),
                is_consequence: false,
            };
            failures.extend(joined.map_err(died).flatten().err());
        }
        // A member that only gave up may finish before the one that failed, and its error does not name the cause.
        let cause = failures.into_iter().min_by_key(|failure| failure.is_consequence);
        cause.map_or(Ok(running), |failure| Err(failure.error))
    }

    /// Saves one member. If an early save is not possible, waits for the preparation and does an ordinary save.
    async fn save_one(&self, plan: &SavePlan, is_early: bool, barrier: &SaveBarrier) -> Result<()> {
        if is_early && self.try_save(plan, true, barrier).await? {
            return Ok(());
        }
        if !barrier.prepared().await {
            return Err(Error::new(ErrorKind::Conflict, "the caller cancelled the save"));
        }
        self.try_save(plan, false, barrier).await.map(drop)
    }

    /// Returns whether the member was saved. Only an early attempt can return `false`.
    async fn try_save(
        &self,
        plan: &SavePlan,
        is_early: bool,
        barrier: &SaveBarrier,
    ) -> Result<bool> {
        let (machine, _guard) = self.lock_machine(&plan.vm).await?;
        let (nics, attached) =
            self.read_running(&plan.vm, |member| (member.ports.len(), member.attached.len()))?;
        if attached > 0 {
            return Err(attached_nics_error(&plan.vm));
        }
        // QEMU saves by migrating to a second VMM with the same devices, which needs a disconnected port for each NIC.
        let numbers: Vec<_> = (0..nics).map(|_| self.lock().new_port(0)).collect();
        let boot_plan = self.read_running(&plan.vm, |member| member.plan.clone())?;
        let saved = async {
            let mut spares = Vec::new();
            for number in &numbers {
                spares.push(self.network.detached_port(*number).await?);
            }
            let spare_nic = self.network.control_nic_for(&boot_plan).await?;
            // The second VMM also needs the guest agent's NIC. Its link must stay open until the save is over.
            let _spare_link = spare_nic.map(|nic| {
                spares.push(nic.guest_end);
                nic.link
            });
            match (is_early, self.is_paused(&plan.vm)) {
                (false, paused) => machine.save(plan, paused, spares, barrier).await.map(Some),
                (true, false) => machine.save_early(plan, spares, barrier).await,
                // A paused guest cannot be prepared until it is resumed, which needs the lock that is held here.
                (true, true) => Ok(None),
            }
        };
        let saved = saved.await;
        for number in numbers {
            self.network.close_port(number);
        }
        let SaveOutcome { paused } = match saved {
            Ok(Some(saved)) => saved,
            Ok(None) => return Ok(false),
            Err(error) => {
                // Release the other VMs now, so that they do not stay paused while `killed` waits for the VMM's exit.
                barrier.fail();
                return Err(exit::killed(&plan.vm, machine.ended()).await.unwrap_or(error));
            }
        };
        self.note(Some(&plan.vm), TimelineEvent::Save { paused });
        Ok(true)
    }

    /// Makes a point-in-time copy of a member's own disk.
    pub(in crate::holder) async fn copy_disk(&self, vm: &Name, target: &Path) -> Result<()> {
        // The lock allows one copy at a time, and none during a save.
        let (machine, _guard) = self.lock_machine(vm).await?;
        machine.copy_disk(target).await
    }

    pub(in crate::holder) async fn dump_memory(&self, vm: &Name, file: OwnedFd) -> Result<()> {
        let (machine, _guard) = self.lock_machine(vm).await?;
        machine.dump_memory(file).await
    }

    async fn open_identity_channel(
        &self,
        vm: &Name,
        main_port: u32,
        token: &str,
    ) -> std::io::Result<IdentityChannel> {
        let agent_link = self.lock().members.get(vm).and_then(|member| member.agent_link.clone());
        IdentityChannel::open(&self.network, main_port, agent_link, token).await
    }

    /// Tells the helper in a guest that was saved to stop waiting: the guest keeps its identity.
    async fn release_helper(self: &Arc<Self>, plan: &SavePlan) {
        // The token is empty if the backend has no real guest, and thus no helper.
        if plan.token.is_empty() {
            return;
        }
        let Ok(tap) = self.read_running(&plan.vm, Member::main_port) else { return };
        let released = async {
            let mut channel = self.open_identity_channel(&plan.vm, tap, &plan.token).await?;
            channel.ask(&json!({ "what": "stay" }), HELPER_RELEASE_TIMEOUT).await.map(|_| channel)
        };
        match released.await {
            Ok(channel) => {
                let report = self.clone().report_helper_failures(plan.vm.clone(), tap, channel);
                task::spawn(report);
            }
            // The helper exits by itself later, or with its VM.
            Err(e) => {
                log::warn!("the helper in {} was not told that the VM was saved: {e}", plan.vm);
            }
        }
    }

    /// Waits for the helper to finish, and records its failed steps. This runs in the background, since neither the
    /// guest nor its users need the result.
    async fn report_helper_failures(
        self: Arc<Self>,
        vm: Name,
        tap: u32,
        mut channel: IdentityChannel,
    ) {
        let why = match channel.ask(&json!({ "what": "done" }), HELPER_DONE_TIMEOUT).await {
            Ok(reply) => {
                let steps = reply["failed"].as_object().into_iter().flatten();
                let describe = |(step, why): (&String, &Value)| {
                    format!("{step}: {}", why.as_str().unwrap_or_default())
                };
                steps.map(describe).collect::<Vec<_>>().join(", ")
            }
            // A VM that has ended or booted again has no helper to reply. Each boot has a new port number.
            Err(_) if self.read_running(&vm, Member::main_port).ok() != Some(tap) => return,
            Err(e) => e.to_string(),
        };
        if !why.is_empty() {
            let why = crate::base::untrusted::console::harmless(why.as_bytes());
            log::warn!("the helper in {vm} failed: {why}");
            self.note(Some(&vm), TimelineEvent::HelperFailed { why });
        }
    }

    /// Gives a restored VM its identity, and kills the VM if that fails.
    pub(super) async fn apply_identity_or_kill(
        self: &Arc<Self>,
        vm: &Name,
        machine: &dyn BackendVm,
        ports: &[u32],
        restore: &Restore,
    ) -> Result<()> {
        let mut ended = machine.ended();
        let end = async { ended.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()) };
        // Watch for the VM's end too, rather than wait for a dead guest's reply to time out.
        let error = tokio::select! {
            applied = self.apply_identity(vm, ports, restore) => match applied {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            why = end => Error::new(ErrorKind::BootFailed, "the restored VM stopped immediately")
                .because(&why.unwrap_or_default()),
        };
        // Check for an external kill before killing the VMM here. It would explain the failure better than `error`.
        let killed = exit::killed(vm, machine.ended()).await;
        machine.kill().await?;
        let log = self.lock().members.get(vm).map(|member| member.plan.vmm_log.clone());
        Err(killed.unwrap_or_else(|| {
            // This hint marks an error that the guest reported itself, so the VMM's log would not help.
            if error.hint_text() == Some(IDENTITY_HINT) {
                return error;
            }
            error.detail(log.map_or_default(|log| backend::log_tail(&log)))
        }))
    }

    /// Sets a restored guest's identity and clock, mounts its fixtures (read-only copies of host directories), and
    /// connects its `ports` to their networks.
    async fn apply_identity(
        self: &Arc<Self>,
        vm: &Name,
        ports: &[u32],
        restore: &Restore,
    ) -> Result<()> {
        let failed = |what: &str| {
            Error::new(ErrorKind::BootFailed, format!("cannot {what}")).vm(vm.as_str())
        };
        let identity_error = || failed("set the restored guest's identity");
        let channel_error = |e| identity_error().source(e);
        let began = Instant::now();
        let port = ports.first().copied().unwrap_or_default();
        let Identity { token, .. } = &restore.identity;
        let mut channel =
            self.open_identity_channel(vm, port, token).await.map_err(channel_error)?;
        // Set the clock before connecting, so that no member gets traffic from a peer that is still in the past.
        let join = async |channel: &mut IdentityChannel| {
            // With `stays_in_past`, the guest's clock continues from the time of the snapshot.
            if !restore.stays_in_past {
                self.set_clock(vm, channel).await.map_err(channel_error)?;
            }
            for port in ports {
                let joined = self.network.join(*port).await;
                joined
                    .map_err(|e| failed("connect the restored guest to the network").source(e))?;
            }
            log::info!("{vm} has its clock and its network after {:?}", began.elapsed());
            Ok::<_, Error>(())
        };
        // A guest that keeps its addresses can join first. The other steps can take an emulated guest a second, long
        // enough for its peers to elect a new leader. Any other guest must get its new addresses before it joins.
        let joins_early = identity::rejoins_its_cluster(&restore.identity);
        if joins_early {
            join(&mut channel).await?;
        }
        for (request, steps) in identity::requests(&restore.identity)? {
            let reply = channel.ask(&request, IDENTITY_TIMEOUT).await.map_err(channel_error)?;
            let failed = reply["failed"].as_object().ok_or_else(|| {
                identity_error().because("the guest's response has an unexpected format")
            })?;
            // A large identity is split into several requests, but the helper attempts every step for each. Only
            // failures of the steps that this request is meant for count.
            for (step, why) in failed.iter().filter(|(step, _)| steps.contains(&step.as_str())) {
                let why = crate::base::untrusted::console::harmless(
                    why.as_str().unwrap_or_default().as_bytes(),
                );
                // This is not fatal: a program notices a dead connection when it next uses it.
                if step == "connections" {
                    log::warn!("{vm} keeps connections to peers that are gone: {why}");
                    continue;
                }
                return Err(identity_error()
                    .because(&format!("{step}: {why}"))
                    .hint(IDENTITY_HINT));
            }
        }
        // A shared snapshot has only empty drives in place of fixtures, so a fork must mount its own now.
        for Mount { serial, path } in &restore.mounts {
            let request =
                json!({ "what": "mount", "serial": serial, "path": hex(path.as_bytes()) });
            let reply = channel.ask(&request, IDENTITY_TIMEOUT).await.map_err(channel_error)?;
            if let Some(why) = reply["failed"].as_str() {
                let why = crate::base::untrusted::console::harmless(why.as_bytes());
                return Err(
                    failed(&format!("mount a fixture at {}", path.escape_debug())).because(&why)
                );
            }
        }
        log::info!("{vm} has its identity after {:?}", began.elapsed());
        if !joins_early {
            join(&mut channel).await?;
        }
        // The guest is ready, so the helper cleans up in the background. The oldest helper sends no final report. `end`
        // releases a fork's helper, as `stay` does in the original VM, and `done` then asks which of its last steps
        // failed.
        let state = self.clone();
        let vm = vm.clone();
        let sends_report = !restore.identity.has_first_helper;
        task::spawn(async move {
            drop(channel.ask(&json!({ "what": "end" }), HELPER_RELEASE_TIMEOUT).await);
            if sends_report {
                state.report_helper_failures(vm, port, channel).await;
            }
        });
        Ok(())
    }

    async fn set_clock(&self, vm: &Name, channel: &mut IdentityChannel) -> std::io::Result<()> {
        let mut sync = GuestClockSync::default();
        for _ in 0..CLOCK_TRIES {
            let sent = unix_time();
            let request = json!({ "what": "clock", "now_ns": nanos(sync.time_to_send(sent)) });
            let reply = channel.ask(&request, IDENTITY_TIMEOUT).await?;
            let guest_time = Duration::from_nanos(reply["now_ns"].as_u64().unwrap_or(0));
            if sync.check_reply(sent, guest_time, unix_time()) {
                return Ok(());
            }
        }
        log::warn!("the clock of {vm} may be off: the host is too busy to set it exactly");
        Ok(())
    }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn attached_nics_error(vm: &Name) -> Error {
    Error::new(ErrorKind::Conflict, "cannot save a VM with hot-plugged NICs")
        .vm(vm.as_str())
        .hint("detach them first, or create the VM with all of its NICs")
}
