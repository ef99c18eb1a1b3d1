//! Combines all active faults into the state that the network, the egress proxy and the members' devices should have.
//!
//! Faults can overlap and heal in any order, so that state is computed from all of them each time. Nothing here does
//! I/O.
//!
//! The field `tap` is a port's number, which also encodes its network. *Egress* is traffic that leaves the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::holder::net::{LinkStageConfig, NetworkFaultConfig, Port, SourceAddresses};
use crate::model::address::{Mac, network_of};
use crate::model::fault::FaultKind;
use crate::model::impairment::{Direction, DiskImpairment};
use crate::model::plan::BootPlan;
use crate::model::policy::{CheckedEgress, EgressRules, MemberEgressRules};
use crate::model::spec::Name;

/// A borrowed view of an active fault.
#[derive(Debug, Clone, Copy)]
pub(super) struct ActiveFault<'a> {
    pub id: u64,
    pub fault: &'a FaultKind,
    /// The network that the fault is limited to, or `None` for all networks.
    pub network: Option<u8>,
}

impl ActiveFault<'_> {
    fn applies_to(&self, port: &Port) -> bool {
        self.network.is_none_or(|network| network == network_of(port.tap))
    }
}

/// A member's place in the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberPlacement {
    pub address: Ipv4Addr,
    /// The ports of its NICs.
    pub ports: Vec<Port>,
    /// The external destinations that the member may reach unless a fault overrides them.
    pub reach: MemberEgressRules,
    /// False while the member is booting, when its taps may not exist yet.
    pub is_running: bool,
}

pub(super) type MemberPlacements = BTreeMap<Name, MemberPlacement>;

impl MemberPlacement {
    /// Pairs each of this member's ports with each port of `other` on the same network.
    fn port_pairs<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a Port, &'a Port)> {
        let pairs = self.ports.iter().flat_map(|port| other.ports.iter().map(move |to| (port, to)));
        pairs.filter(|(port, to)| network_of(port.tap) == network_of(to.tap))
    }
}

/// The members a fault names.
pub(super) fn named_members(fault: &FaultKind) -> Vec<&str> {
    match fault {
        FaultKind::Cut { from, to } => vec![from, to],
        FaultKind::Partition { groups } => groups.iter().flatten().map(String::as_str).collect(),
        FaultKind::Isolate { vm } | FaultKind::Disk { vm, .. } | FaultKind::Unplug { vm, .. } => {
            vec![vm]
        }
        FaultKind::Link { vm, peer, .. } => {
            std::iter::once(vm).chain(peer).map(String::as_str).collect()
        }
        FaultKind::Egress { vm, .. } => vm.iter().map(String::as_str).collect(),
    }
}

fn sender(port: &Port) -> (u32, SourceAddresses) {
    (port.tap, SourceAddresses { mac: port.mac, address: port.address })
}

fn taps(placement: &MemberPlacement) -> impl Iterator<Item = u32> {
    placement.ports.iter().map(|port| port.tap)
}

/// Combines the cuts, partitions, isolations and link faults. Members without a placement are skipped.
pub(super) fn network_config<'a>(
    faults: impl Iterator<Item = ActiveFault<'a>>,
    placements: &MemberPlacements,
) -> NetworkFaultConfig {
    // `senders` and `booting` are needed even without faults. If the kernel cannot check a tap's source addresses, a
    // relay thread does, and a tap can only get one once it exists.
    let mut config = NetworkFaultConfig {
        senders: placements.values().flat_map(|placement| &placement.ports).map(sender).collect(),
        booting: placements
            .values()
            .filter(|placement| !placement.is_running)
            .flat_map(taps)
            .collect(),
        ..NetworkFaultConfig::default()
    };
    for active in faults {
        // A cut blocks one direction, on every affected network that the two members share.
        let cut = |from: &str, to: &str| {
            let both = placements.get(from).zip(placements.get(to)).into_iter();
            let pairs = both.flat_map(|(from, to)| from.port_pairs(to));
            let affected = pairs.filter(|(port, _)| active.applies_to(port));
            affected.map(|(from, to)| (from.tap, to.tap)).collect::<Vec<_>>()
        };
        match active.fault {
            FaultKind::Cut { from, to } => config.cuts.extend(cut(from, to)),
            FaultKind::Partition { groups } => {
                // Every group takes its turn as the sender, so both directions are cut.
                for (at, group) in groups.iter().enumerate() {
                    let others = groups.iter().enumerate().filter(|(other, _)| *other != at);
                    for to in others.flat_map(|(_, group)| group) {
                        config.cuts.extend(group.iter().flat_map(|from| cut(from, to)));
                    }
                }
            }
            FaultKind::Isolate { vm } => {
                let ports =
                    placements.get(vm.as_str()).into_iter().flat_map(|placement| &placement.ports);
                let affected = ports.filter(|port| active.applies_to(port));
                config.isolated.extend(affected.map(|port| port.tap));
            }
            FaultKind::Link { vm, peer, impairment, seed } => {
                // With a peer, each end impairs the frames that it receives from the other. That also covers
                // broadcasts, which the sender's end could not impair for one receiver alone. Without a peer, the
                // member's end impairs both directions.
                let mut ends = match peer {
                    None => vec![(vm, None)],
                    Some(peer) => vec![(vm, Some(peer)), (peer, Some(vm))],
                };
                if peer.is_some() {
                    // The direction is relative to `vm`, so its outgoing frames are impaired at the peer's end.
                    let is_impaired = |end: &String| match impairment.direction {
                        None => true,
                        Some(Direction::In) => end == vm,
                        Some(Direction::Out) => end != vm,
                    };
                    ends.retain(|(end, _)| is_impaired(end));
                }
                for (end, from) in ends {
                    // Impairing a link needs its tap, which a booting member may lack, whereas a cut only needs the
                    // number. The faults are combined again once the member runs.
                    let Some(placement) =
                        placements.get(end.as_str()).filter(|placement| placement.is_running)
                    else {
                        continue;
                    };
                    // Each port to impair, with the MAC address of the only sender to affect, if there is a peer.
                    let ports: Vec<(&Port, Option<Mac>)> = match from {
                        None => placement.ports.iter().map(|port| (port, None)).collect(),
                        Some(from) => {
                            let peer = placements.get(from.as_str()).into_iter();
                            let pairs = peer.flat_map(|peer| placement.port_pairs(peer));
                            pairs.map(|(port, from)| (port, Some(from.mac))).collect()
                        }
                    };
                    for (port, from) in
                        ports.into_iter().filter(|(port, _)| active.applies_to(port))
                    {
                        // Mix in the address, so that the two ends do not make the same random choices.
                        let seed = seed ^ u64::from(u32::from(port.address));
                        let stage =
                            LinkStageConfig { id: active.id, from, impairment: *impairment, seed };
                        config.links.entry(port.tap).or_default().push(stage);
                    }
                }
            }
            FaultKind::Egress { .. } | FaultKind::Disk { .. } | FaultKind::Unplug { .. } => {}
        }
    }
    config
}

/// Combines the faults on one controller of a member's disk. `disk_name` is `None` for the root disk. The lowest limit
/// and the longest delay win.
pub(super) fn disk_impairment<'a>(
    faults: impl Iterator<Item = &'a FaultKind>,
    member: &str,
    disk_name: Option<&str>,
    controller_index: usize,
) -> DiskImpairment {
    let lowest = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
    let mut combined = DiskImpairment::default();
    for fault in faults {
        let FaultKind::Disk { vm, disk, name, controller } = fault else { continue };
        if vm == member
            && name.as_deref() == disk_name
            && controller.is_none_or(|only| only == controller_index)
        {
            combined = DiskImpairment {
                iops: lowest(combined.iops, disk.iops),
                kib_per_s: lowest(combined.kib_per_s, disk.kib_per_s),
                read_errors: combined.read_errors || disk.read_errors,
                write_errors: combined.write_errors || disk.write_errors,
                flush_delay: combined.flush_delay.max(disk.flush_delay),
                // `errors_conflict` ensures that at most one fault sets each of these three.
                fail_write: combined.fail_write.or(disk.fail_write),
                fail_flush: combined.fail_flush.or(disk.fail_flush),
                bad_sector: combined.bad_sector.or(disk.bad_sector),
            };
        }
    }
    combined
}

/// The combined impairment of each slot of the VM's extra disks. A disk has one slot for each of its controllers.
/// Unimpaired slots are omitted.
pub(super) fn slot_impairments<'a, I: Iterator<Item = &'a FaultKind>>(
    faults: impl Fn() -> I,
    plan: &BootPlan,
) -> BTreeMap<u8, DiskImpairment> {
    let mut slots = BTreeMap::new();
    for placed in plan.disks.iter().map(|disk| &disk.placed) {
        for (number, slot) in placed.slots.iter().enumerate() {
            slots.insert(
                *slot,
                disk_impairment(faults(), plan.vm.as_str(), Some(placed.name.as_str()), number),
            );
        }
    }
    slots.retain(|_, impairment| *impairment != DiskImpairment::default());
    slots
}

/// Whether two faults inject errors into the same disk that cannot be combined: either one of them counts requests in
/// order to fail a single one, or both have a bad sector. A `DiskImpairment` has room for only one count of each kind
/// and one sector, and other errors would fail more than the one request.
pub(super) fn errors_conflict(one: &FaultKind, other: &FaultKind) -> bool {
    let FaultKind::Disk { vm, name, disk, .. } = one else { return false };
    let FaultKind::Disk { vm: other_vm, name: other_name, disk: other_disk, .. } = other else {
        return false;
    };
    let is_same_disk = vm == other_vm && name == other_name;
    let has_two_sectors = disk.bad_sector.is_some() && other_disk.bad_sector.is_some();
    is_same_disk
        && disk.has_errors()
        && other_disk.has_errors()
        && (disk.fails_once() || other_disk.fails_once() || has_two_sectors)
}

/// The indices of the member's unplugged NICs. `nics` contains each NIC's network name and MAC address.
pub(super) fn unplugged<'a>(
    faults: impl Iterator<Item = &'a FaultKind>,
    vm: &Name,
    nics: &[(&str, &str)],
) -> BTreeSet<usize> {
    let mut unplugged = BTreeSet::new();
    for fault in faults {
        let FaultKind::Unplug { vm: at, nic } = fault else { continue };
        if vm.as_str() == at {
            unplugged.extend(matching_nics(nics, nic));
        }
    }
    unplugged
}

/// The indices of the NICs whose network name or MAC address is `nic`.
pub(super) fn matching_nics<'a>(
    nics: &'a [(&str, &str)],
    nic: &'a str,
) -> impl Iterator<Item = usize> + 'a {
    let is_match =
        move |(network, mac): &(&str, &str)| *network == nic || mac.eq_ignore_ascii_case(nic);
    nics.iter().enumerate().filter(move |(_, nic)| is_match(nic)).map(|(index, _)| index)
}

/// Computes each member's egress rules from `faults`, which must be ordered oldest first. The first match applies:
///
/// 1. An isolated member reaches nothing.
/// 2. The newest egress fault for that member.
/// 3. The newest egress fault for the whole cluster.
/// 4. The policy that the member was created with.
pub(super) fn rules<'a>(
    faults: impl Iterator<Item = ActiveFault<'a>>,
    placements: &MemberPlacements,
) -> EgressRules {
    let mut isolated = BTreeSet::new();
    let mut member_policies = BTreeMap::new();
    let mut cluster_policy = None;
    for active in faults {
        match active.fault {
            // Outbound traffic uses the main network (0), so isolation on another network does not affect it.
            FaultKind::Isolate { vm } if active.network.unwrap_or_default() == 0 => {
                isolated.insert(vm.as_str());
            }
            FaultKind::Egress { vm, policy } => {
                // The policy was validated when the fault was injected.
                let egress = CheckedEgress::try_from(policy).unwrap_or(CheckedEgress::Deny);
                match vm {
                    None => cluster_policy = Some(egress),
                    Some(vm) => {
                        member_policies.insert(vm.as_str(), egress);
                    }
                }
            }
            FaultKind::Isolate { .. }
            | FaultKind::Cut { .. }
            | FaultKind::Partition { .. }
            | FaultKind::Link { .. }
            | FaultKind::Unplug { .. }
            | FaultKind::Disk { .. } => {}
        }
    }
    let reach = |(vm, placement): (&Name, &MemberPlacement)| {
        let mut reach = placement.reach.clone();
        if isolated.contains(vm.as_str()) {
            reach.egress = CheckedEgress::Deny;
        } else if let Some(policy) = member_policies.get(vm.as_str()).or(cluster_policy.as_ref()) {
            reach.egress = policy.clone();
        }
        (placement.address, reach)
    };
    EgressRules { members: placements.iter().map(reach).collect() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::address;
    use crate::model::egress::Egress;
    use crate::model::impairment::Impairment;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn placements() -> MemberPlacements {
        let placement = |n: u8| MemberPlacement {
            address: Ipv4Addr::new(10, 213, 77, n),
            ports: vec![Port {
                tap: u32::from(n),
                mac: [n; 6],
                address: Ipv4Addr::new(10, 213, 77, n),
                open: false,
            }],
            reach: MemberEgressRules {
                egress: CheckedEgress::Allow,
                host_ports: vec![u16::from(n)],
                lent_ports: None,
            },
            is_running: true,
        };
        ["a", "b", "c"].iter().zip(1..).map(|(vm, n)| (name(vm), placement(n))).collect()
    }

    /// The faults, on all networks.
    fn active(faults: &[FaultKind]) -> impl Iterator<Item = ActiveFault<'_>> {
        (1..).zip(faults).map(|(id, fault)| ActiveFault { id, fault, network: None })
    }

    fn plan(faults: &[FaultKind]) -> NetworkFaultConfig {
        network_config(active(faults), &placements())
    }

    #[test]
    fn a_fault_of_one_network_leaves_the_others_alone() {
        let mut placements = placements();
        for (placement, n) in placements.values_mut().zip(1..) {
            let back = Port { tap: address::port_number(10 + n, 2), ..placement.ports[0] };
            placement.ports.push(back);
        }
        let isolate = FaultKind::Isolate { vm: "a".into() };
        let on = |network| [ActiveFault { id: 1, fault: &isolate, network }].into_iter();
        let back = address::port_number(11, 2);
        let isolated = |network| {
            network_config(on(network), &placements).isolated.into_iter().collect::<Vec<_>>()
        };
        assert_eq!(
            [isolated(None), isolated(Some(0)), isolated(Some(2))],
            [vec![1, back], vec![1], vec![back]]
        );
        let egress = |network| {
            let rules = rules(on(network), &placements);
            rules.of(Ipv4Addr::new(10, 213, 77, 1)).unwrap().egress.clone()
        };
        assert_eq!([egress(Some(0)), egress(Some(2))], [CheckedEgress::Deny, CheckedEgress::Allow]);
    }

    #[test]
    fn a_nic_is_unplugged_by_its_network_or_its_address() {
        let nics = [("main", "52:54:00:0a"), ("back", "52:54:01:0a"), ("back", "52:54:02:0a")];
        let of = |nic: &str| FaultKind::Unplug { vm: "a".into(), nic: nic.into() };
        let there = |vm: &str, faults: &[FaultKind]| {
            unplugged(faults.iter(), &name(vm), &nics).into_iter().collect::<Vec<_>>()
        };
        assert_eq!(there("a", &[of("back")]), [1, 2]);
        assert_eq!(there("a", &[of("52:54:02:0A"), of("main")]), [0, 2]);
        assert!(there("b", &[of("back")]).is_empty());
    }

    fn pairs(config: &NetworkFaultConfig) -> Vec<(u32, u32)> {
        config.cuts.iter().copied().collect()
    }

    #[test]
    fn a_partition_cuts_between_groups_both_ways_and_nothing_else() {
        let groups = vec![vec!["a".into(), "b".into()], vec!["c".into()]];
        let config = plan(&[FaultKind::Partition { groups }]);
        assert_eq!(pairs(&config), [(1, 3), (2, 3), (3, 1), (3, 2)]);
    }

    #[test]
    fn a_cut_is_one_way_and_members_that_are_away_are_left_out() {
        let cut = |from: &str, to: &str| FaultKind::Cut { from: from.into(), to: to.into() };
        assert_eq!(pairs(&plan(&[cut("a", "b")])), [(1, 2)]);
        assert!(pairs(&plan(&[cut("a", "gone")])).is_empty());
    }

    #[test]
    fn a_pairs_link_is_at_both_ends_and_a_members_at_its_own() {
        let impairment = Impairment { latency: Duration::from_millis(50), ..Impairment::default() };
        let pair = FaultKind::Link { vm: "a".into(), peer: Some("b".into()), impairment, seed: 1 };
        let own = FaultKind::Link { vm: "a".into(), peer: None, impairment, seed: 1 };
        let only = Impairment { direction: Some(Direction::Out), ..impairment };
        let out =
            FaultKind::Link { vm: "a".into(), peer: Some("b".into()), impairment: only, seed: 1 };
        assert_eq!(plan(&[out]).links.keys().collect::<Vec<_>>(), [&2]);
        let config = plan(&[pair, own]);
        let at = |tap: u32| config.links[&tap].iter().map(|s| (s.id, s.from)).collect::<Vec<_>>();
        assert_eq!(at(1), [(1, Some([2; 6])), (2, None)]);
        assert_eq!(at(2), [(1, Some([1; 6]))]);
        assert_eq!(config.links[&1][0].impairment.latency, Duration::from_millis(50));
        // The two ends do not make the same random choices.
        assert_ne!(config.links[&1][0].seed, config.links[&2][0].seed);
    }

    #[test]
    fn the_newest_policy_counts_and_isolation_is_apart() {
        let policy =
            |vm: Option<&str>, policy| FaultKind::Egress { vm: vm.map(str::to_owned), policy };
        let faults = [
            policy(None, Egress::Deny),
            policy(Some("a"), Egress::Allow),
            policy(None, Egress::Allow),
            FaultKind::Isolate { vm: "b".into() },
        ];
        let rules = rules(active(&faults), &placements());
        let reach = |n: u8| rules.of(Ipv4Addr::new(10, 213, 77, n)).unwrap();
        assert_eq!(reach(1).egress, CheckedEgress::Allow);
        assert_eq!(reach(2).egress, CheckedEgress::Deny);
        assert_eq!((&reach(3).egress, &reach(3).host_ports), (&CheckedEgress::Allow, &vec![3]));
        assert!(rules.of(Ipv4Addr::new(10, 213, 77, 4)).is_none());
    }

    #[test]
    fn a_members_own_policy_goes_before_the_clusters() {
        let policy =
            |vm: Option<&str>, policy| FaultKind::Egress { vm: vm.map(str::to_owned), policy };
        let faults = [policy(Some("a"), Egress::Allow), policy(None, Egress::Deny)];
        let rules = rules(active(&faults), &placements());
        let reach = |n: u8| &rules.of(Ipv4Addr::new(10, 213, 77, n)).unwrap().egress;
        assert_eq!((reach(1), reach(2)), (&CheckedEgress::Allow, &CheckedEgress::Deny));
    }

    #[test]
    fn a_member_keeps_the_policy_it_was_created_with_before_and_after_a_fault() {
        let mut placements = placements();
        let created = CheckedEgress::try_from(&Egress::only(["192.0.2.1"])).unwrap();
        for (name, egress) in [("a", CheckedEgress::Deny), ("b", created.clone())] {
            placements.get_mut(&self::name(name)).unwrap().reach.egress = egress;
        }
        let with = |faults: &[FaultKind]| {
            let rules = rules(active(faults), &placements);
            [1, 2, 3].map(|n| rules.of(Ipv4Addr::new(10, 213, 77, n)).unwrap().egress.clone())
        };
        let own = [CheckedEgress::Deny, created, CheckedEgress::Allow];
        assert_eq!(with(&[]), own);
        assert_eq!(with(&[FaultKind::Cut { from: "a".into(), to: "b".into() }]), own);
        let all = FaultKind::Egress { vm: None, policy: Egress::Allow };
        assert_eq!(with(&[all]), [const { CheckedEgress::Allow }; 3]);
    }

    #[test]
    fn of_several_faults_of_a_disk_the_worst_counts() {
        let fault =
            |vm: &str, disk| FaultKind::Disk { vm: vm.into(), disk, name: None, controller: None };
        let faults = [
            fault(
                "a",
                DiskImpairment { iops: Some(10), write_errors: true, ..DiskImpairment::default() },
            ),
            fault(
                "a",
                DiskImpairment { iops: Some(5), kib_per_s: Some(9), ..DiskImpairment::default() },
            ),
            fault("b", DiskImpairment { iops: Some(20), ..DiskImpairment::default() }),
        ];
        let of = |vm, name| disk_impairment(faults.iter(), vm, name, 0);
        let worst = DiskImpairment {
            iops: Some(5),
            kib_per_s: Some(9),
            write_errors: true,
            ..DiskImpairment::default()
        };
        assert_eq!((of("a", None), of("b", None).iops), (worst, Some(20)));
        assert_eq!(of("a", Some("data")), DiskImpairment::default());
    }
}
