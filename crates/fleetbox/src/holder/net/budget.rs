//! Limits how many flows (TCP connections and UDP or ping exchanges) and DNS queries are served at once, in total and
//! per member.
//!
//! Each one costs file descriptors in the holder, the process that runs a cluster's VMs and network. Without limits,
//! one guest could use up the descriptors that the other guests and the holder's callers need.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

use tokio::net::{TcpListener, TcpStream};

use crate::base::mutex::unpoisoned;
use crate::base::timeouts;

/// An incoming flow has a socket on each side. An outgoing flow has only one, but TCP and datagrams each get a full
/// outgoing budget. A query has a socket to the name server and, over TCP, another to the guest.
const DESCRIPTORS_PER_SHARE: usize = 2;
/// No test needs more flows than this, and their buffers take memory.
const FLOWS_MAX: usize = 32_768;
const FLOWS_PER_MEMBER_MAX: usize = 8_192;
const QUERIES_MAX: usize = 256;

/// A limit on concurrent flows or queries. Clones share the count.
#[derive(Debug, Clone)]
pub(crate) struct Budget(Arc<BudgetInner>);

#[derive(Debug)]
struct BudgetInner {
    total_max: usize,
    per_member_max: usize,
    usage: Mutex<BudgetUsage>,
}

#[derive(Debug, Default)]
struct BudgetUsage {
    total: usize,
    by_member: HashMap<Ipv4Addr, usize>,
}

/// Counts one connection or query until it is dropped.
#[derive(Debug)]
pub(crate) struct BudgetShare {
    budget: Arc<BudgetInner>,
    member: Ipv4Addr,
}

/// The budgets of a holder.
#[derive(Debug, Clone)]
pub(crate) struct Budgets {
    /// Connections from guests to the outside.
    pub outgoing: Budget,
    /// Connections to guests through forwarded host ports.
    pub incoming: Budget,
    /// DNS queries.
    pub queries: Budget,
}

impl Budgets {
    /// Divides up the process's descriptor limit: 2/8 for outgoing flows, 2/8 for incoming flows, 1/8 for queries, and
    /// 3/8 for the holder itself. One member may use up to half of the flows and a quarter of the queries.
    pub(crate) fn of(descriptors: u64) -> Self {
        let descriptors = usize::try_from(descriptors).unwrap_or(usize::MAX);
        let flows = (descriptors / 4 / DESCRIPTORS_PER_SHARE).clamp(1, FLOWS_MAX);
        let queries = (descriptors / 8 / DESCRIPTORS_PER_SHARE).clamp(1, QUERIES_MAX);
        let flows = || Budget::new(flows, (flows / 2).clamp(1, FLOWS_PER_MEMBER_MAX));
        Self {
            outgoing: flows(),
            incoming: flows(),
            queries: Budget::new(queries, (queries / 4).max(1)),
        }
    }
}

impl Budget {
    fn new(total_max: usize, per_member_max: usize) -> Self {
        Self(Arc::new(BudgetInner { total_max, per_member_max, usage: Mutex::default() }))
    }

    /// Creates a budget with the same limits and a separate count.
    pub(crate) fn with_same_limits(&self) -> Self {
        Self::new(self.0.total_max, self.0.per_member_max)
    }

    /// Accepts the next connection that fits the budget, and resets those that do not. For a forwarded host port, `to`
    /// is the member that the port leads to, which is charged. If `to` is `None`, the connection's source is charged.
    pub(crate) async fn accept(
        &self,
        listener: &TcpListener,
        to: Option<Ipv4Addr>,
    ) -> (TcpStream, Ipv4Addr, BudgetShare) {
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(e) => {
                    log::warn!("cannot accept a connection: {e}");
                    // If descriptors have run out, the connection stays queued, and retrying at once would spin.
                    tokio::time::sleep(timeouts::ACCEPT_PAUSE).await;
                    continue;
                }
            };
            // Members are counted by IPv4 address, so an IPv6 source cannot be charged.
            let from = match from.ip() {
                IpAddr::V4(from) => Some(from),
                IpAddr::V6(_) => None,
            };
            let Some(member) = to.or(from) else { continue };
            match self.take(member) {
                Some(share) => return (stream, member, share),
                // With a linger time of zero, closing the stream sends a reset.
                None => drop(stream.set_zero_linger()),
            }
        }
    }

    /// Takes a share for the member; `None` if the member or all members together have reached their limit.
    pub(crate) fn take(&self, member: Ipv4Addr) -> Option<BudgetShare> {
        let mut usage = unpoisoned(&self.0.usage);
        let member_count = usage.by_member.get(&member).copied().unwrap_or_default();
        if usage.total >= self.0.total_max || member_count >= self.0.per_member_max {
            return None;
        }
        usage.total += 1;
        usage.by_member.insert(member, member_count + 1);
        Some(BudgetShare { budget: self.0.clone(), member })
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        let mut usage = unpoisoned(&self.budget.usage);
        usage.total -= 1;
        if let Some(member_count) = usage.by_member.get_mut(&self.member) {
            *member_count -= 1;
            if *member_count == 0 {
                usage.by_member.remove(&self.member);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Ipv4Addr = Ipv4Addr::new(10, 213, 77, 10);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 213, 77, 11);

    #[test]
    fn one_member_cannot_take_what_others_need() {
        let budget = Budget::new(5, 3);
        let mut ones: Vec<BudgetShare> = (0..3).map(|_| budget.take(ONE).unwrap()).collect();
        assert!(budget.take(ONE).is_none());
        let others = [budget.take(OTHER).unwrap(), budget.take(OTHER).unwrap()];
        assert!(budget.take(OTHER).is_none(), "all together");
        ones.pop();
        drop(others);
        assert!(budget.take(ONE).is_some());
        drop(ones);
        assert!(budget.0.usage.lock().unwrap().by_member.is_empty());
    }

    #[test]
    fn the_holder_keeps_descriptors_whatever_its_limit() {
        for limit in [16, 256, 1024, 4096, 20_000, 1 << 20, u64::MAX] {
            let budgets = Budgets::of(limit);
            let most = [&budgets.outgoing, &budgets.incoming, &budgets.queries]
                .map(|budget| (DESCRIPTORS_PER_SHARE * budget.0.total_max) as u64);
            let most: u64 = most.iter().sum();
            assert!(most <= limit / 8 * 5 + 4, "{most} of {limit}");
        }
        assert_eq!(Budgets::of(1024).outgoing.0.per_member_max, 64);
    }
}
