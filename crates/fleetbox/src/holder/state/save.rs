//! Owns saving members as they are at one instant, and giving a restored guest its identity. It must not decide what is
//! saved and which identity a guest gets (the plan does), or how to save (the backend does).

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
/// How long the helper in a guest may take to confirm that it need not wait any longer. A guest whose helper does not
/// confirm this is not waiting.
const HELPER_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a holder waits for the end of a helper's work. A busy guest takes most of it to start its timers.
const HELPER_DONE_TIMEOUT: Duration = Duration::from_mins(3);
/// How often the clock is set before the result is accepted as it is, on a host that is too busy.
const CLOCK_TRIES: u32 = 64;

impl HolderState {
    /// The plans of the members, if they can be saved.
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

    /// Saves the members, all as they are at one instant after `preparation`. That says whether the caller has started
    /// the helper in each guest; without it, the caller already has. Returns the members' plans.
    pub(in crate::holder) async fn save(
        self: &Arc<Self>,
        plans: Vec<SavePlan>,
        preparation: Option<BoxFuture<'_, bool>>,
    ) -> Result<Vec<BootPlan>> {
        let running = self.savable(&plans)?;
        let barrier = Arc::new(SaveBarrier::of(plans.len()));
        let is_early = preparation.is_some();
        let mut saves = TaskSet::new();
        for plan in plans {
            let (state, barrier) = (self.clone(), barrier.clone());
            saves.spawn(async move {
                let saved = state.save_one(&plan, is_early, &barrier).await;
                if saved.is_err() {
                    barrier.fail();
                }
                // The helper may not have started yet.
                barrier.prepared().await;
                state.release_helper(&plan).await;
                saved
            });
        }
        barrier.set_prepared(match preparation {
            Some(preparation) => preparation.await,
            None => true,
        });
        let mut failed = None;
        while let Some(joined) = saves.join_next().await {
            let internal =
                |e| Error::new(ErrorKind::Internal, "the task that saves a member died").source(e);
            if let Err(e) = joined.map_err(internal).and_then(|saved| saved) {
                // The errors of the others only say that they gave up because one failed.
                failed.get_or_insert(e);
            }
        }
        failed.map_or(Ok(running), Err)
    }

    async fn save_one(&self, plan: &SavePlan, is_early: bool, barrier: &SaveBarrier) -> Result<()> {
        if is_early && self.try_save(plan, true, barrier).await? {
            return Ok(());
        }
        if !barrier.prepared().await {
            return Err(Error::new(ErrorKind::Conflict, "the caller gave up the save"));
        }
        self.try_save(plan, false, barrier).await.map(drop)
    }

    /// Returns whether the member is saved. Only an early attempt may end otherwise without an error.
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
        let numbers: Vec<_> = (0..nics).map(|_| self.lock().new_port(0)).collect();
        let saved = async {
            let mut spares = Vec::new();
            for number in &numbers {
                spares.push(self.network.port_apart(*number).await?);
            }
            match (is_early, self.is_paused(&plan.vm)) {
                (false, paused) => machine.save(plan, paused, spares, barrier).await.map(Some),
                (true, false) => machine.save_early(plan, spares, barrier).await,
                // Somebody must resume it before it can be prepared.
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
                // The others must not stand still while the cause is found out.
                barrier.fail();
                return Err(exit::killed(&plan.vm, machine.ended()).await.unwrap_or(error));
            }
        };
        self.note(Some(&plan.vm), TimelineEvent::Save { paused });
        Ok(true)
    }

    /// Copies a member's own disk as it is at one instant.
    pub(in crate::holder) async fn copy_disk(&self, vm: &Name, target: &Path) -> Result<()> {
        // The turn allows one copy at a time, and none while the member is saved.
        let (machine, _guard) = self.lock_machine(vm).await?;
        machine.copy_disk(target).await
    }

    pub(in crate::holder) async fn dump_memory(&self, vm: &Name, file: OwnedFd) -> Result<()> {
        let (machine, _guard) = self.lock_machine(vm).await?;
        machine.dump_memory(file).await
    }

    /// Tells the helper in a guest that was saved to stop waiting: the guest keeps its identity.
    async fn release_helper(self: &Arc<Self>, plan: &SavePlan) {
        // A backend without guests has no helper that waits; the token is then empty.
        if plan.token.is_empty() {
            return;
        }
        let Ok(tap) = self.read_running(&plan.vm, Member::main_port) else { return };
        let released = async {
            let mut channel = IdentityChannel::open(&self.network, tap, &plan.token).await?;
            channel.ask(&json!({ "what": "stay" }), HELPER_RELEASE_TIMEOUT).await.map(|_| channel)
        };
        match released.await {
            Ok(channel) => drop(task::spawn(self.clone().report_helper_failures(
                plan.vm.clone(),
                tap,
                channel,
            ))),
            // The helper exits by itself later, or with its VM.
            Err(e) => {
                log::warn!(
                    "the helper in {} was not told that the machine was saved: {e}",
                    plan.vm
                );
            }
        }
    }

    /// Waits until the helper has ended, and records what it could not do. The guest and its users need not wait.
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
            // A VM that has ended or has booted again has no helper.
            Err(_) if self.read_running(&vm, Member::main_port).ok() != Some(tap) => return,
            Err(e) => e.to_string(),
        };
        if !why.is_empty() {
            let why = crate::base::untrusted::console::harmless(why.as_bytes());
            log::warn!("the helper in {vm} failed: {why}");
            self.note(Some(&vm), TimelineEvent::HelperFailed { why });
        }
    }

    /// Gives a restored VM its identity, or ends it.
    pub(super) async fn apply_identity_or_kill(
        self: &Arc<Self>,
        vm: &Name,
        machine: &dyn BackendVm,
        ports: &[u32],
        restore: &Restore,
    ) -> Result<()> {
        let mut ended = machine.ended();
        let end = async { ended.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()) };
        let error = tokio::select! {
            applied = self.apply_identity(vm, ports, restore) => match applied {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            why = end => Error::new(ErrorKind::BootFailed, "the restored VM stopped immediately")
                .because(&why.unwrap_or_default()),
        };
        let killed = exit::killed(vm, machine.ended()).await;
        machine.kill().await?;
        let log = self.lock().members.get(vm).map(|member| member.plan.vmm_log.clone());
        Err(killed.unwrap_or_else(|| {
            error.detail(log.map(|log| backend::log_tail(&log)).unwrap_or_default())
        }))
    }

    /// Gives the restored guest behind those ports its new identity, and lets it into its networks.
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
        let (began, port) = (Instant::now(), ports.first().copied().unwrap_or_default());
        let Identity { token, .. } = &restore.identity;
        let mut channel =
            IdentityChannel::open(&self.network, port, token).await.map_err(channel_error)?;
        // The clock comes first, so that no member hears from one that is still in the past.
        let join = async |channel: &mut IdentityChannel| {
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
        // The rest can take an emulated guest a second, in which its peers would elect a new leader.
        let joins_early = identity::rejoins_its_cluster(&restore.identity);
        if joins_early {
            join(&mut channel).await?;
        }
        for (request, steps) in identity::requests(&restore.identity)? {
            let reply = channel.ask(&request, IDENTITY_TIMEOUT).await.map_err(channel_error)?;
            let failed = reply["failed"].as_object().ok_or_else(|| {
                identity_error().because("the guest's response has an unexpected format")
            })?;
            for (step, why) in failed.iter().filter(|(step, _)| steps.contains(&step.as_str())) {
                let why = crate::base::untrusted::console::harmless(
                    why.as_str().unwrap_or_default().as_bytes(),
                );
                // A program with a dead connection notices when it next uses the connection.
                if step == "connections" {
                    log::warn!("{vm} keeps connections to peers that are gone: {why}");
                    continue;
                }
                return Err(identity_error().because(&format!("{step}: {why}")));
            }
        }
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
        // The guest has all it needs; nothing waits for its helper to clean up.
        let (state, vm, reports) = (self.clone(), vm.clone(), !restore.identity.has_first_helper);
        task::spawn(async move {
            drop(channel.ask(&json!({ "what": "end" }), HELPER_RELEASE_TIMEOUT).await);
            if reports {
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
