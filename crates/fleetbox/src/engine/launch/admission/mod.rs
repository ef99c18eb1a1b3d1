//! Makes starts wait until the host has enough memory for their VMs.
//!
//! All processes that use a state directory share a ledger of reservations and a queue (`store::memory`). A start locks
//! the ledger, collects the facts in an `AdmissionCase`, and either reserves its memory or queues and polls. The ledger
//! consists of locked files, because the starts are in unrelated processes, any of which may be killed, and the kernel
//! releases a dead process's locks.
//!
//! The queue is first come, first served, so that small VMs cannot starve a large one. Members that start together are
//! admitted together, so that two half-started clusters cannot deadlock. When waiting could not free any memory, one
//! start proceeds without enough.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::base::backoff::Backoff;
use crate::base::env::{self, MemoryLimit};
use crate::base::error::Result;
use crate::base::progress::ProgressSink;
use crate::control::client::{Client, Hold};
use crate::engine::choose::select::{self, WantedBackend};
use crate::engine::images;
use crate::model::plan::{BootPlan, Turns};
use crate::model::record::VmRecord;
use crate::model::request::{MemoryClaim, Origin, StartRequest};
use crate::model::spec::{Name, VmSpec};
use crate::store::memory::{ActiveReservation, Ledger, QueueTurn, Reservation, WaitingStart};
use crate::store::paths::Paths;
use crate::sys::memory;

/// The backoff between checks for free memory. Polling is necessary because unrelated programs free memory too.
const ADMISSION_POLL: Backoff = Backoff::from_millis(20, 500);

/// Keeps a VM's memory reserved until its start is over. The holder locks the same reservation while the VM runs.
#[derive(Debug, Clone)]
pub(crate) struct GrantedMemory {
    reservation: Arc<Reservation>,
    turns: Turns,
}

impl GrantedMemory {
    /// Adds the reservation and the vCPU threading mode to the boot plan.
    pub(super) fn apply_to(&self, plan: &mut BootPlan) {
        plan.memory = Some(self.reservation.path().to_owned());
        plan.turns = self.turns;
    }

    /// Records the PID of the holder (the parent process of the cluster's VMMs) in the reservation, so that other
    /// starts can measure how much memory those VMMs already use.
    pub(super) fn record_holder(&self, hold: &Hold) -> Result<()> {
        hold.holder_pid().map_or(Ok(()), |pid| self.reservation.record_holder(pid))
    }
}

/// The memory and vCPUs that one VM needs.
#[derive(Debug, Clone)]
struct MemoryRequest {
    vm: Name,
    memory_mib: u32,
    cpus: u32,
    /// A running VM needs no additional memory, even if it has no reservation.
    is_running: bool,
}

/// Waits until there is memory for all the requests, and returns the reservations by VM name.
///
/// `grows` is true for a cluster start, and false for the start of a single VM. The cluster's running VMs will not exit
/// before the new ones are up, so waiting for their memory would deadlock.
pub(crate) async fn admit_all(
    paths: &Paths,
    requests: &[&StartRequest],
    cluster: &Name,
    progress: &ProgressSink,
    grows: bool,
) -> Result<BTreeMap<Name, GrantedMemory>> {
    let demands = memory_requests(paths, requests, cluster).await?;
    let claim = requests.iter().find_map(|request| request.claim.as_ref());
    let granted = admit(paths, cluster, &demands, claim, progress, grows).await?;
    Ok(demands.into_iter().map(|demand| demand.vm).zip(granted).collect())
}

/// Works out how much memory each start needs. VMs on the fake backend need hardly any, so they only count if a limit
/// is set, which lets tests exercise the limit.
async fn memory_requests(
    paths: &Paths,
    requests: &[&StartRequest],
    cluster: &Name,
) -> Result<Vec<MemoryRequest>> {
    let is_limited = env::memory_limit()?.is_some();
    let cluster = paths.cluster(cluster);
    let mut demands = Vec::new();
    for request in requests {
        let known = VmRecord::read(&cluster.member(&request.name))?;
        let recorded = known.as_ref().map(|known| known.backend);
        let named =
            select::named(WantedBackend { recorded, asked: request.backend, network: None })?;
        let has_guest = named.is_none_or(|backend| backend.capabilities().guest);
        // A fork uses its snapshot's image file, even if the image's name no longer resolves.
        if has_guest && known.is_none() && !matches!(request.origin, Origin::Snapshot(..)) {
            // Report an unknown image now, rather than after a long wait for memory.
            images::check(paths, &request.spec.image, request.spec.arch)
                .map_err(|e| e.vm(request.name.as_str()))?;
        }
        if is_limited || has_guest {
            let spec = known.as_ref().map_or(&request.spec, |known| &known.spec);
            let VmSpec { memory_mib, cpus, .. } = *spec;
            demands.push(MemoryRequest {
                vm: request.name.clone(),
                memory_mib,
                cpus,
                is_running: false,
            });
        }
    }
    if !demands.is_empty() {
        let status = Client::new(cluster.socket()).find().await?;
        for member in status.into_iter().flat_map(|status| status.members) {
            if let Some(demand) = demands.iter_mut().find(|demand| demand.vm == member.vm) {
                demand.is_running = member.running;
            }
        }
    }
    Ok(demands)
}

/// Polls until the VMs are admitted, and returns their reservations in the order of `demands`.
async fn admit(
    paths: &Paths,
    cluster: &Name,
    demands: &[MemoryRequest],
    claim: Option<&MemoryClaim>,
    progress: &ProgressSink,
    grows: bool,
) -> Result<Vec<GrantedMemory>> {
    if demands.is_empty() {
        return Ok(Vec::new());
    }
    let limit = env::memory_limit()?;
    // This start's position in the queue. Returning or being cancelled drops it, which leaves the queue.
    let mut ticket: Option<QueueTurn> = None;
    let mut backoff = ADMISSION_POLL;
    loop {
        // The ledger stays locked from the verdict to the reservation, so two starts cannot take the same memory.
        // The block releases the lock before the pause.
        {
            let mut ledger = Ledger::open(paths)?;
            let claimed_mib = claim.map_or(Ok(0), |claim| ledger.take_claim(&claim.name))?;
            let case = AdmissionCase::of(&ledger, cluster, demands, limit, ticket.as_ref(), grows);
            // A claim is memory that a host pool set aside for this start when it chose the host. Claims are only
            // granted while the queue is empty, so a start that its claim covers came before all that are waiting.
            let verdict = if case.requested_mib <= claimed_mib {
                AdmissionVerdict::Fits
            } else {
                case.verdict()
            };
            if let Some(why) = verdict.note(&case, ticket.is_some()) {
                progress.note(why);
            }
            match (verdict, &ticket) {
                (AdmissionVerdict::Wait { .. }, Some(_)) => {}
                (AdmissionVerdict::Wait { .. }, None) => {
                    ticket = Some(ledger.queue_up(grows.then_some(cluster))?);
                }
                (AdmissionVerdict::Fits | AdmissionVerdict::Anyway(_), _) => {
                    // Reservations also record vCPUs. Their total on this host decides whether an emulated VM gets a
                    // thread for each vCPU (see `turns_of`).
                    let new = demands.iter().filter(|demand| !ledger.has(cluster, &demand.vm));
                    let all_cpus = reserved_cpus(&ledger)
                        + new.map(|demand| u64::from(demand.cpus)).sum::<u64>();
                    let reserve = |demand: &MemoryRequest| {
                        let reserved =
                            ledger.reserve(cluster, &demand.vm, demand.memory_mib, demand.cpus)?;
                        let turns = turns_of(cores(), demand.cpus.into(), all_cpus);
                        Ok(GrantedMemory { reservation: Arc::new(reserved), turns })
                    };
                    return demands.iter().map(reserve).collect();
                }
            }
        }
        backoff.pause().await;
    }
}

pub(crate) fn new_claim_name() -> Result<Name> {
    Name::new(&format!("claim-{}x", crate::sys::random::hex::<8>()?))
}

/// Reserves memory for an upcoming start if it is free right now. This keeps concurrent callers of a host pool from all
/// choosing this host.
pub(crate) fn claim(paths: &Paths, name: &Name, memory_mib: u64) -> Result<Option<Reservation>> {
    paths.prepare_root()?;
    let memory_mib = memory_mib.try_into().unwrap_or(u32::MAX);
    let ledger = Ledger::open(paths)?;
    let demands = [MemoryRequest { vm: name.clone(), memory_mib, cpus: 0, is_running: false }];
    // `Anyway` is not enough here, because another host may really have the memory.
    let fits = AdmissionCase::of(&ledger, name, &demands, env::memory_limit()?, None, false)
        .verdict()
        == AdmissionVerdict::Fits;
    fits.then(|| ledger.reserve(name, name, memory_mib, 0)).transpose()
}

/// The inputs of an admission decision, which is a pure function of them.
struct AdmissionCase<'a> {
    requested_mib: u64,
    /// The number of VMs that still need memory.
    machines: usize,
    limit: Option<MemoryLimit>,
    /// The free memory, or `None` if the limit is turned off or the system does not report it.
    free_mib: Option<u64>,
    /// Whether `free_mib` is bounded by a cgroup rather than by the host's memory.
    limited_by_cgroup: bool,
    /// The reservations of all running and starting VMs, which the ledger calls promises.
    promises: &'a [ActiveReservation],
    /// The waiting starts in order of arrival, including this one.
    queue: Vec<WaitingStart>,
    /// This start's number in `queue`.
    own_number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdmissionVerdict {
    Fits,
    /// The memory is not free, but waiting would not help, for this reason.
    Anyway(&'static str),
    Wait {
        ahead: usize,
    },
}

/// No other VM has memory that it could give back.
const ALONE: &str =
    "no other running VM could free memory, and guests often use less than they request";
/// All VMs that have memory belong to clusters that wait for more.
const ALL_WAIT: &str = "all clusters with running VMs are also waiting for memory, and guests often use less than they request";

impl<'a> AdmissionCase<'a> {
    fn of(
        ledger: &'a Ledger,
        cluster: &Name,
        demands: &[MemoryRequest],
        limit: Option<MemoryLimit>,
        ticket: Option<&QueueTurn>,
        grows: bool,
    ) -> Self {
        // A VM that a sibling start already has a reservation for is not counted again.
        let new = || {
            demands.iter().filter(|demand| !demand.is_running && !ledger.has(cluster, &demand.vm))
        };
        let mut queue = ledger.queue.clone();
        // A start that has not queued yet is judged as if it were last in the queue.
        let own_number = ticket.map_or(u64::MAX, |ticket| ticket.number);
        if ticket.is_none() {
            let cluster = grows.then(|| cluster.clone());
            queue.push(WaitingStart { number: own_number, cluster });
        }
        // A limit that the user has set is compared with the reservations alone, which is exact. Without one, the
        // system's free memory decides, so that other programs count too.
        let available = if limit.is_none() { memory::available() } else { None };
        Self {
            requested_mib: new().map(|demand| u64::from(demand.memory_mib)).sum(),
            machines: new().count(),
            limit,
            free_mib: match limit {
                Some(MemoryLimit::Unlimited) => None,
                Some(MemoryLimit::Mib(mib)) => {
                    Some(mib.saturating_sub(reserved_mib(&ledger.promises)))
                }
                None => available.map(|now| {
                    uncommitted_mib(now.mib, &ledger.promises, memory::children_resident_mib)
                }),
            },
            limited_by_cgroup: available.is_some_and(|available| available.limited_by_cgroup),
            promises: &ledger.promises,
            queue,
            own_number,
        }
    }

    fn verdict(&self) -> AdmissionVerdict {
        let unlimited = self.limit == Some(MemoryLimit::Unlimited);
        if self.machines == 0 || unlimited {
            return AdmissionVerdict::Fits;
        }
        let fits = self.free_mib.is_none_or(|free_mib| free_mib >= self.requested_mib);
        let ahead = self.queue.iter().filter(|waiting| waiting.number < self.own_number).count();
        let reason_not_to_wait = self.reason_not_to_wait(ahead);
        // A start only jumps the queue to break a deadlock.
        if fits && (ahead == 0 || reason_not_to_wait.is_some()) {
            return AdmissionVerdict::Fits;
        }
        match reason_not_to_wait {
            Some(why) => AdmissionVerdict::Anyway(why),
            None => AdmissionVerdict::Wait { ahead },
        }
    }

    /// Returns a reason if waiting cannot free any memory and this start is the one that should proceed.
    fn reason_not_to_wait(&self, ahead: usize) -> Option<&'static str> {
        // No VM is running or starting, so none can free memory. Only the first in the queue proceeds, and the others
        // then have its VM to wait for.
        if self.promises.is_empty() {
            return (ahead == 0).then_some(ALONE);
        }
        let owns = |waiting: &WaitingStart, promise: &ActiveReservation| {
            waiting.cluster.as_ref() == Some(&promise.cluster)
        };
        // If every reservation belongs to a cluster that is itself waiting for more, none will ever be released. The
        // first of those clusters in the queue breaks the deadlock.
        let all_wait =
            self.promises.iter().all(|promise| self.queue.iter().any(|w| owns(w, promise)));
        let mut owners = self.queue.iter().filter(|w| self.promises.iter().any(|p| owns(w, p)));
        let first = owners.next().map(|waiting| waiting.number);
        (all_wait && first == Some(self.own_number)).then_some(ALL_WAIT)
    }

    fn describe_free(&self) -> String {
        match (self.limit, self.free_mib) {
            (Some(MemoryLimit::Mib(mib)), Some(free_mib)) => {
                format!("{free_mib} of the {mib} MiB that {} allows are free", env::MEMORY_MIB)
            }
            (_, free_mib) => {
                let whose = if self.limited_by_cgroup { "this cgroup's" } else { "the host's" };
                format!(
                    "{} MiB of {whose} memory are free after allowing for running VMs",
                    free_mib.unwrap_or_default()
                )
            }
        }
    }
}

impl AdmissionVerdict {
    /// The progress note for this verdict. A wait is only announced once.
    fn note(self, case: &AdmissionCase<'_>, waited: bool) -> Option<String> {
        let wanted = match case.machines {
            0 | 1 => format!("{} MiB requested", case.requested_mib),
            machines => format!("{} MiB requested for {machines} VMs", case.requested_mib),
        };
        let free = case.describe_free();
        match self {
            AdmissionVerdict::Fits => None,
            AdmissionVerdict::Anyway(why) => {
                Some(format!("starting despite low memory ({wanted}, {free}): {why}"))
            }
            AdmissionVerdict::Wait { .. } if waited => None,
            AdmissionVerdict::Wait { ahead } => {
                let behind = match ahead {
                    0 => String::new(),
                    1 => ", and one start is ahead in the queue".to_owned(),
                    ahead => format!(", and {ahead} starts are ahead in the queue"),
                };
                Some(format!(
                    "queued for memory: {wanted}, {free}{behind}; set {} to change the memory limit",
                    env::MEMORY_MIB
                ))
            }
        }
    }
}

/// The vCPU threading mode for a VM that already has a reservation.
pub(super) fn turns(paths: &Paths, spec: &VmSpec) -> Result<Turns> {
    Ok(turns_of(cores(), spec.cpus.into(), reserved_cpus(&Ledger::open(paths)?)))
}

/// The total number of vCPUs of all running and starting VMs.
fn reserved_cpus(ledger: &Ledger) -> u64 {
    ledger.promises.iter().map(|promise| promise.entry.cpus).sum()
}

fn cores() -> u64 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

/// Decides whether an emulated VM's vCPUs share one thread or get a thread each.
///
/// They share one if, with all vCPUs on the host busy, the VM would get closer to one core than to two. A vCPU that
/// waits for a descheduled vCPU would otherwise waste its core by spinning.
fn turns_of(cores: u64, cpus: u64, all_cpus: u64) -> Turns {
    // This is `cores * cpus / all_cpus < 1.5` in integers.
    if 2 * cores * cpus < 3 * all_cpus { Turns::InTurn } else { Turns::SideBySide }
}

fn reserved_mib(promises: &[ActiveReservation]) -> u64 {
    promises.iter().map(|promise| promise.entry.memory_mib).sum()
}

/// The host memory that would remain if every VM used its whole reservation.
///
/// `available_mib` already excludes resident memory, so only the unused part of each reservation is subtracted.
/// Resident memory is only known per holder, for all its VMs together.
fn uncommitted_mib(
    available_mib: u64,
    promises: &[ActiveReservation],
    resident_mib: impl FnOnce() -> HashMap<u32, u64>,
) -> u64 {
    let mut by_holder: HashMap<Option<u32>, u64> = HashMap::new();
    for ActiveReservation { entry, .. } in promises {
        *by_holder.entry(entry.holder).or_default() += entry.memory_mib;
    }
    let taken_mib =
        if by_holder.keys().any(Option::is_some) { resident_mib() } else { HashMap::new() };
    let taken = |holder: Option<u32>| holder.and_then(|pid| taken_mib.get(&pid)).copied();
    let left: u64 = by_holder
        .iter()
        .map(|(holder, mib)| mib.saturating_sub(taken(*holder).unwrap_or_default()))
        .sum();
    available_mib.saturating_sub(left)
}

#[cfg(test)]
mod tests;
