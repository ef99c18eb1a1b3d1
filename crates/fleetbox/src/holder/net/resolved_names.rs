//! Remembers which names resolved to which addresses, separately for each member.
//!
//! An egress policy can allow a name, but a guest's packets only carry an address. The DNS server records its results
//! here, and `egress` maps an address back to its names until the records expire. Members can have different policies,
//! so one member's lookup must not open an address for another. Guests choose what to look up, so the tables are
//! bounded.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::base::mutex::unpoisoned;
use crate::model::address;

/// The shortest lifetime of an entry. Some records expire after a second, while a guest may still be trying one address
/// after another.
const TTL_MIN: Duration = Duration::from_mins(1);
/// The longest lifetime of an entry, whatever the record's TTL.
const TTL_MAX: Duration = Duration::from_hours(24);
/// How many addresses are remembered for one member; the oldest are dropped first.
const ADDRESSES_MAX: usize = 1024;
/// How many names are remembered for one address. Beyond that, nothing is recorded until one of them expires.
const NAMES_MAX: usize = 64;

/// The resolved names, keyed by the member's address. Clones share the entries.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResolvedNames(Arc<Mutex<HashMap<Ipv4Addr, NameMemory>>>);

#[derive(Debug, Default)]
struct NameMemory {
    /// For each address, the names that resolve to it, each with its expiry time.
    names: HashMap<IpAddr, HashMap<String, Instant>>,
    /// The keys of `names`, oldest first, for eviction.
    insertion_order: VecDeque<IpAddr>,
}

impl ResolvedNames {
    /// Records that `name` resolves to `address` for this member.
    pub(crate) fn record(&self, member: Ipv4Addr, name: &str, address: IpAddr, ttl: Duration) {
        let mut known = unpoisoned(&self.0);
        let memory = known.entry(member).or_default();
        if !memory.names.contains_key(&address) {
            if memory.insertion_order.len() >= ADDRESSES_MAX
                && let Some(oldest) = memory.insertion_order.pop_front()
            {
                memory.names.remove(&oldest);
            }
            memory.insertion_order.push_back(address);
        }
        let now = Instant::now();
        let names = memory.names.entry(address).or_default();
        names.retain(|_, expiry| *expiry > now);
        if names.len() < NAMES_MAX || names.contains_key(name) {
            names.insert(name.to_owned(), now + ttl.clamp(TTL_MIN, TTL_MAX));
        }
    }

    /// The member's unexpired names for the address.
    pub(crate) fn names(&self, member: Ipv4Addr, address: IpAddr) -> BTreeSet<String> {
        self.names_at(member, address, Instant::now())
    }

    fn names_at(&self, member: Ipv4Addr, address: IpAddr, now: Instant) -> BTreeSet<String> {
        // The host's name is answered locally and never recorded.
        if address::is_gateway(address) {
            return BTreeSet::from([address::HOST_NAME.to_owned()]);
        }
        let known = unpoisoned(&self.0);
        let names = known.get(&member).and_then(|memory| memory.names.get(&address));
        let unexpired = names.into_iter().flatten().filter(|(_, expiry)| **expiry > now);
        unexpired.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: Ipv4Addr = Ipv4Addr::new(10, 213, 77, 10);
    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn a_name_holds_for_its_records_time_and_for_the_member_that_asked() {
        let known = ResolvedNames::default();
        known.record(MEMBER, "a.example.org", ADDRESS, Duration::from_mins(5));
        known.record(MEMBER, "b.example.org", ADDRESS, Duration::ZERO);
        let at = |seconds| {
            known.names_at(MEMBER, ADDRESS, Instant::now() + Duration::from_secs(seconds))
        };
        assert_eq!(at(30).len(), 2);
        assert_eq!(at(100), BTreeSet::from(["a.example.org".to_owned()]));
        assert!(at(301).is_empty());
        assert!(known.names(Ipv4Addr::new(10, 213, 77, 11), ADDRESS).is_empty());
    }

    #[test]
    fn the_memory_of_names_is_finite_and_each_members_own() {
        let known = ResolvedNames::default();
        let other = Ipv4Addr::new(10, 213, 77, 11);
        known.record(other, "a.example.org", ADDRESS, TTL_MIN);
        for number in 0..2 * ADDRESSES_MAX as u32 {
            known.record(
                MEMBER,
                "a.example.org",
                Ipv4Addr::from(0x0900_0000 + number).into(),
                TTL_MIN,
            );
        }
        for number in 0..2 * NAMES_MAX {
            known.record(MEMBER, &format!("{number}.example.org"), ADDRESS, TTL_MIN);
        }
        assert!(known.names(MEMBER, Ipv4Addr::from(0x0900_0000).into()).is_empty());
        assert_eq!(known.names(MEMBER, ADDRESS).len(), NAMES_MAX);
        assert_eq!(known.0.lock().unwrap()[&MEMBER].names.len(), ADDRESSES_MAX);
        assert_eq!(known.names(other, ADDRESS).len(), 1);
    }

    #[test]
    fn a_known_name_is_renewed_at_the_limit() {
        let known = ResolvedNames::default();
        for number in 0..NAMES_MAX {
            known.record(MEMBER, &format!("{number}.example.org"), ADDRESS, TTL_MIN);
        }
        known.record(MEMBER, "0.example.org", ADDRESS, TTL_MAX);
        let later = known.names_at(MEMBER, ADDRESS, Instant::now() + TTL_MIN);
        assert_eq!(later, BTreeSet::from(["0.example.org".to_owned()]));
    }
}
