//! Owns saving members as they are at one instant, and giving a restored guest its identity. It must not decide what is
//! saved and which identity a guest gets (the plan does), or how to save (the backend does).

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::clock::ClockSetting;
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
const IDENTITY_TAKEN: Duration = Duration::from_mins(3);
/// How long the helper in a guest may take to confirm that it need not wait any longer. A guest whose helper does not
/// confirm this is not waiting.
const IDENTITY_KEPT: Duration = Duration::from_secs(20);
/// How long a holder waits for the end of a helper's work. A busy guest takes most of it to start its timers.
const HELPER_DONE: Duration = Duration::from_mins(3);
/// How often the clock is set before the result is accepted as it is, on a host that is too busy.
const CLOCK_TRIES: u32 = 64;

impl HolderState {
    /// The plans of the members, if they can be saved.
    pub(in crate::holder) fn savable(&self, plans: &[SavePlan]) -> Result<Vec<BootPlan>> {
        let plan_of = |plan: &SavePlan| {
            let read = |member: &Member| (member.plan.clone(), member.attached.is_empty());
            match self.running(&plan.vm, read)? {
                (plan, true) => Ok(plan),
                (_, false) => Err(has_attached(&plan.vm)),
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
        let together = Arc::new(SaveBarrier::of(plans.len()));
        let is_early = preparation.is_some();
        let mut saves = TaskSet::new();
        for plan in plans {
            let (state, together) = (self.clone(), together.clone());
            saves.spawn(async move {
                let saved = state.save_one(&plan, is_early, &together).await;
                if saved.is_err() {
                    together.fail();
                }
                // The helper may not have started yet.
                together.prepared().await;
                state.stay(&plan).await;
                saved
            });
        }
        together.set_prepared(match preparation {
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

    async fn save_one(
        &self,
        plan: &SavePlan,
        is_early: bool,
        together: &SaveBarrier,
    ) -> Result<()> {
        if is_early && self.try_save(plan, true, together).await? {
            return Ok(());
        }
        if !together.prepared().await {
            return Err(Error::new(ErrorKind::Conflict, "the caller gave up the save"));
        }
        self.try_save(plan, false, together).await.map(drop)
    }

    /// Returns whether the member is saved. Only an early attempt may end otherwise without an error.
    async fn try_save(
        &self,
        plan: &SavePlan,
        is_early: bool,
        together: &SaveBarrier,
    ) -> Result<bool> {
        let (machine, _turn) = self.machine_in_turn(&plan.vm).await?;
        let (nics, attached) =
            self.running(&plan.vm, |member| (member.ports.len(), member.attached.len()))?;
        if attached > 0 {
            return Err(has_attached(&plan.vm));
        }
        let numbers: Vec<_> = (0..nics).map(|_| self.lock().new_port(0)).collect();
        let saved = async {
            let mut spares = Vec::new();
            for number in &numbers {
                spares.push(self.network.port_apart(*number).await?);
            }
            match (is_early, self.is_paused(&plan.vm)) {
                (false, paused) => machine.save(plan, paused, spares, together).await.map(Some),
                (true, false) => machine.save_early(plan, spares, together).await,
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
                together.fail();
                return Err(exit::killed(&plan.vm, machine.ended()).await.unwrap_or(error));
            }
        };
        self.note(Some(&plan.vm), TimelineEvent::Save { paused });
        Ok(true)
    }

    /// Copies a member's own disk as it is at one instant.
    pub(in crate::holder) async fn copy_disk(&self, vm: &Name, target: &Path) -> Result<()> {
        // The turn allows one copy at a time, and none while the member is saved.
        let (machine, _turn) = self.machine_in_turn(vm).await?;
        machine.copy_disk(target).await
    }

    pub(in crate::holder) async fn dump_memory(&self, vm: &Name, file: OwnedFd) -> Result<()> {
        let (machine, _turn) = self.machine_in_turn(vm).await?;
        machine.dump_memory(file).await
    }

    /// Tells the helper in a guest that was saved to stop waiting: the guest keeps its identity.
    async fn stay(self: &Arc<Self>, plan: &SavePlan) {
        // A backend without guests has no helper that waits; the token is then empty.
        if plan.token.is_empty() {
            return;
        }
        let Ok(tap) = self.running(&plan.vm, Member::main_port) else { return };
        let told = async {
            let mut line = IdentityChannel::open(&self.network, tap, &plan.token).await?;
            line.ask(&json!({ "what": "stay" }), IDENTITY_KEPT).await.map(|_| line)
        };
        match told.await {
            Ok(line) => drop(task::spawn(self.clone().hear_the_end(plan.vm.clone(), tap, line))),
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
    async fn hear_the_end(self: Arc<Self>, vm: Name, tap: u32, mut line: IdentityChannel) {
        let why = match line.ask(&json!({ "what": "done" }), HELPER_DONE).await {
            Ok(answer) => {
                let steps = answer["failed"].as_object().into_iter().flatten();
                let say = |(step, why): (&String, &Value)| {
                    format!("{step}: {}", why.as_str().unwrap_or_default())
                };
                steps.map(say).collect::<Vec<_>>().join(", ")
            }
            // A VM that has ended or has booted again has no helper.
            Err(_) if self.running(&vm, Member::main_port).ok() != Some(tap) => return,
            Err(e) => e.to_string(),
        };
        if !why.is_empty() {
            let why = crate::base::untrusted::console::harmless(why.as_bytes());
            log::warn!("the helper in {vm} failed: {why}");
            self.note(Some(&vm), TimelineEvent::HelperFailed { why });
        }
    }

    /// Gives a restored VM its identity, or ends it.
    pub(super) async fn identify(
        self: &Arc<Self>,
        vm: &Name,
        machine: &dyn BackendVm,
        ports: &[u32],
        restore: &Restore,
    ) -> Result<()> {
        let mut ended = machine.ended();
        let end = async { ended.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()) };
        let error = tokio::select! {
            became = self.apply_identity(vm, ports, restore) => match became {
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
        let nameless = || failed("set the restored guest's identity");
        let unheard = |e| nameless().source(e);
        let (began, port) = (Instant::now(), ports.first().copied().unwrap_or_default());
        let Identity { token, .. } = &restore.identity;
        let mut line = IdentityChannel::open(&self.network, port, token).await.map_err(unheard)?;
        // The clock comes first, so that no member hears from one that is still in the past.
        let join = async |line: &mut IdentityChannel| {
            if !restore.stays_in_past {
                self.set_clock(vm, line).await.map_err(unheard)?;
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
            join(&mut line).await?;
        }
        for (question, steps) in identity::questions(&restore.identity)? {
            let answer = line.ask(&question, IDENTITY_TAKEN).await.map_err(unheard)?;
            let failed = answer["failed"].as_object().ok_or_else(|| {
                nameless().because("the guest's response has an unexpected format")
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
                return Err(nameless().because(&format!("{step}: {why}")));
            }
        }
        for Mount { serial, path } in &restore.mounts {
            let question =
                json!({ "what": "mount", "serial": serial, "path": hex(path.as_bytes()) });
            let answer = line.ask(&question, IDENTITY_TAKEN).await.map_err(unheard)?;
            if let Some(why) = answer["failed"].as_str() {
                let why = crate::base::untrusted::console::harmless(why.as_bytes());
                return Err(
                    failed(&format!("mount a fixture at {}", path.escape_debug())).because(&why)
                );
            }
        }
        log::info!("{vm} has its identity after {:?}", began.elapsed());
        if !joins_early {
            join(&mut line).await?;
        }
        // The guest has all it needs; nothing waits for its helper to clean up.
        let (state, vm, reports) = (self.clone(), vm.clone(), !restore.identity.has_first_helper);
        task::spawn(async move {
            drop(line.ask(&json!({ "what": "end" }), IDENTITY_KEPT).await);
            if reports {
                state.hear_the_end(vm, port, line).await;
            }
        });
        Ok(())
    }

    async fn set_clock(&self, vm: &Name, line: &mut IdentityChannel) -> std::io::Result<()> {
        let mut setting = ClockSetting::default();
        for _ in 0..CLOCK_TRIES {
            let sent = since_1970();
            let question = json!({ "what": "clock", "now_ns": nanos(setting.told(sent)) });
            let answer = line.ask(&question, IDENTITY_TAKEN).await?;
            let there = Duration::from_nanos(answer["now_ns"].as_u64().unwrap_or(0));
            if setting.is_right(sent, there, since_1970()) {
                return Ok(());
            }
        }
        log::warn!("the clock of {vm} may be off: the host is too busy to set it exactly");
        Ok(())
    }
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn has_attached(vm: &Name) -> Error {
    Error::new(ErrorKind::Conflict, "cannot save a VM with hot-plugged NICs")
        .vm(vm.as_str())
        .hint("detach them first, or create the VM with all of its NICs")
}
