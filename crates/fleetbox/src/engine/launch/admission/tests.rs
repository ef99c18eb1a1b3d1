//! Tests of the admission rules: queue order, deadlock avoidance, memory accounting and vCPU threading.

use super::*;
use crate::store::memory::MemoryEntry;

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// One reservation of 1024 MiB for each pair of cluster name and holder PID.
fn reservations(clusters: &[(&str, Option<u32>)]) -> Vec<ActiveReservation> {
    let promise = |(cluster, holder): &(&str, Option<u32>)| {
        let entry = MemoryEntry { memory_mib: 1024, cpus: 2, holder: *holder };
        ActiveReservation { cluster: name(cluster), vm: name("vm"), entry }
    };
    clusters.iter().map(promise).collect()
}

/// The verdict for a start that requests 1000 MiB. `up` names the cluster of each running VM. `queue` lists the waiting
/// starts, numbered from 1, with the cluster's name for a cluster start.
fn verdict(
    free_mib: u64,
    up: &[&str],
    queue: &[Option<&str>],
    own_number: u64,
) -> AdmissionVerdict {
    let up: Vec<_> = up.iter().map(|cluster| (*cluster, None)).collect();
    let waiting = |(number, cluster): (u64, Option<&str>)| WaitingStart {
        number,
        cluster: cluster.map(name),
    };
    let case = AdmissionCase {
        requested_mib: 1000,
        machines: 1,
        limit: None,
        free_mib: Some(free_mib),
        limited_by_cgroup: false,
        promises: &reservations(&up),
        queue: (1..).zip(queue.iter().copied()).map(waiting).collect(),
        own_number,
    };
    case.verdict()
}

#[test]
fn what_fits_starts_and_what_does_not_waits() {
    assert_eq!(verdict(1000, &["a"], &[None], 1), AdmissionVerdict::Fits);
    assert_eq!(verdict(999, &["a"], &[None], 1), AdmissionVerdict::Wait { ahead: 0 });
}

#[test]
fn whoever_came_first_is_served_first() {
    assert_eq!(verdict(1000, &["a"], &[None, None, None], 3), AdmissionVerdict::Wait { ahead: 2 });
    assert_eq!(verdict(1000, &["a"], &[None, None, None], 1), AdmissionVerdict::Fits);
    assert_eq!(verdict(1000, &[], &[None, None], 2), AdmissionVerdict::Wait { ahead: 1 });
}

#[test]
fn one_alone_always_starts() {
    assert_eq!(verdict(0, &[], &[None], 1), AdmissionVerdict::Anyway(ALONE));
    assert_eq!(verdict(0, &[], &[None, None], 2), AdmissionVerdict::Wait { ahead: 1 });
}

#[test]
fn a_cluster_does_not_wait_for_itself() {
    let anyway = AdmissionVerdict::Anyway(ALL_WAIT);
    assert_eq!(verdict(0, &["a", "a"], &[Some("a")], 1), anyway);
    // It does not even wait behind a start that waits for its memory.
    assert_eq!(verdict(0, &["a", "a"], &[None, Some("b"), Some("a")], 3), anyway);
    assert_eq!(verdict(1000, &["a", "a"], &[None, Some("a")], 2), AdmissionVerdict::Fits);
    let waits = |ahead| AdmissionVerdict::Wait { ahead };
    assert_eq!(verdict(0, &["a", "a"], &[Some("b"), Some("a")], 1), waits(0));
    assert_eq!(verdict(0, &["a", "b"], &[Some("a")], 1), waits(0), "b may end");
    assert_eq!(verdict(0, &["a", "a"], &[None], 1), waits(0), "no cluster that grows");
}

#[test]
fn of_clusters_that_wait_for_each_other_the_first_goes_on() {
    let up = ["a", "b"];
    let queue = [Some("c"), Some("b"), Some("a")];
    assert_eq!(verdict(0, &up, &queue, 2), AdmissionVerdict::Anyway(ALL_WAIT));
    assert_eq!(verdict(0, &up, &queue, 3), AdmissionVerdict::Wait { ahead: 2 });
    assert_eq!(verdict(0, &up, &queue, 1), AdmissionVerdict::Wait { ahead: 0 });
}

#[test]
fn what_machines_may_still_take_is_not_free() {
    let nobody = || -> HashMap<u32, u64> { panic!("nobody to look at") };
    assert_eq!(uncommitted_mib(8000, &reservations(&[]), nobody), 8000);
    assert_eq!(uncommitted_mib(8000, &reservations(&[("a", None), ("b", None)]), nobody), 5952);
    // The VMs of holder 7 use 600 of their 2048 MiB, and the VM of holder 8 uses more than its 1024.
    let up = reservations(&[("a", Some(7)), ("a", Some(7)), ("b", Some(8)), ("c", Some(9))]);
    let resident = || HashMap::from([(7, 600), (8, 1500)]);
    assert_eq!(uncommitted_mib(8000, &up, resident), 8000 - 1448 - 1024);
    assert_eq!(uncommitted_mib(100, &up, resident), 0);
}

#[test]
fn a_limit_counts_promises_and_none_lets_all_go() {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(dir.path()).unwrap();
    let held = Ledger::open(&paths).unwrap().reserve(&name("a"), &name("a"), 1024, 2).unwrap();
    let demand = |vm: &str, memory_mib| MemoryRequest {
        vm: name(vm),
        memory_mib,
        cpus: 2,
        is_running: false,
    };
    let verdict = |limit, demands: &[MemoryRequest]| {
        let ledger = Ledger::open(&paths).unwrap();
        AdmissionCase::of(&ledger, &name("a"), demands, Some(limit), None, false).verdict()
    };
    let limit = MemoryLimit::Mib(3000);
    let waits = AdmissionVerdict::Wait { ahead: 0 };
    assert_eq!(verdict(limit, &[demand("b", 1976)]), AdmissionVerdict::Fits);
    assert_eq!(verdict(limit, &[demand("b", 1977)]), waits);
    assert_eq!(verdict(limit, &[demand("b", 1000), demand("c", 1000)]), waits, "together");
    assert_eq!(verdict(limit, &[demand("a", 9999)]), AdmissionVerdict::Fits, "it has it already");
    assert_eq!(verdict(MemoryLimit::Unlimited, &[demand("b", 9999)]), AdmissionVerdict::Fits);
    drop(held);
    assert_eq!(verdict(limit, &[demand("b", 3001)]), AdmissionVerdict::Anyway(ALONE));
}

#[test]
fn a_note_says_what_is_wanted_what_is_there_and_what_to_set() {
    let up = reservations(&[("a", None)]);
    let mut case = AdmissionCase {
        requested_mib: 4096,
        machines: 1,
        limit: None,
        free_mib: Some(2100),
        limited_by_cgroup: false,
        promises: &up,
        queue: Vec::new(),
        own_number: 1,
    };
    let waits = AdmissionVerdict::Wait { ahead: 0 };
    assert_eq!(
        waits.note(&case, false).unwrap(),
        "queued for memory: 4096 MiB requested, 2100 MiB of the host's memory are free after allowing for \
         running VMs; set FLEETBOX_MEMORY_MIB to change the memory limit"
    );
    assert_eq!(waits.note(&case, true), None, "once");
    case.limited_by_cgroup = true;
    let note = waits.note(&case, false).unwrap();
    assert!(note.contains("2100 MiB of this cgroup's memory are free"), "{note}");
    assert_eq!(AdmissionVerdict::Fits.note(&case, true), None);
    case.machines = 3;
    case.limit = Some(MemoryLimit::Mib(5500));
    let note = AdmissionVerdict::Wait { ahead: 2 }.note(&case, false).unwrap();
    let words = ["for 3 VMs", "2100 of the 5500 MiB", ", and 2 starts are ahead in the queue;"];
    for word in words {
        assert!(note.contains(word), "no {word:?} in {note}");
    }
    let note = AdmissionVerdict::Anyway(ALONE).note(&case, true).unwrap();
    assert!(note.starts_with("starting despite low memory (4096 MiB requested"), "{note}");
}

#[test]
fn processors_take_turns_where_their_machine_has_one_core_to_itself() {
    let turns = |cores, cpus, all| turns_of(cores, cpus, all) == Turns::InTurn;
    // The VM is alone on two cores; it is one of two; it is one of three that start together.
    assert!(!turns(2, 2, 2) && turns(2, 2, 4) && turns(2, 2, 6));
    // One core cannot run two vCPUs in parallel anyway, and eight cores are enough for all.
    assert!(turns(1, 2, 2) && !turns(8, 2, 10));
    // A small VM does not make a large one take turns.
    assert!(!turns(8, 8, 10) && turns(2, 3, 5));
}
