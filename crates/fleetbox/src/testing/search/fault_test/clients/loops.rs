//! Generates the *load*: the loops in which every member's writers and readers start one operation after another.
//!
//! The loops are futures on the host, and only run within [`Clients::with_load`]. They decide when the next operation
//! starts. That depends on the test's interval, on the limits in `pace`, on whether the last operation failed, and on
//! any *hold*, with which the run stops a client for a while.
//!
//! The clients test either a *set*, to which each write adds a new number, or a *register*, whose single value each
//! write replaces. A client either runs a shell command for each operation, or is *long-lived*: a program that keeps
//! running and can take a batch of requests.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::{ClientCommand, ClientId, ClientProgress, Clients, PROBE, RETRY_INTERVAL, pace};
use crate::base::erased::join::join_all;

/// The default time between the starts of one client's shell commands.
const COMMAND_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest interval after a step with `--then slow`.
const SLOWED_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed operation while servers are starting, which takes more processor time than a recovery.
const RETRY_INTERVAL_AT_START: Duration = Duration::from_secs(1);
/// The usual pause between two runs of the leader command.
const LEADER_INTERVAL: Duration = Duration::from_secs(2);
/// That pause is at least this many times as long as the command took, so that a slow command leaves the processor to
/// the load.
const LEADER_PAUSE_FACTOR: u32 = 4;

impl Clients<'_> {
    /// Keeps all writers and readers busy for as long as `work` runs. Any operation that is then in flight is
    /// cancelled, and recorded with an unknown outcome.
    pub(crate) async fn with_load<T>(&self, work: impl Future<Output = T>) -> T {
        // On each member, client 0 is the *probe*, which runs single commands on request. The writers come next, then
        // as many readers, and then the client that polls for the leader.
        let numbers = PROBE + 1..=2 * self.test.clients;
        let clients = (0..self.servers.members.len())
            .flat_map(|member| numbers.clone().map(move |number| ClientId { member, number }));
        let probes = (0..self.servers.members.len()).map(|member| self.probe_loop(member));
        let result = tokio::select! {
            result = work => result,
            _ = join_all(clients.map(|client| self.run_client(client))) => unreachable!("clients never finish"),
            _ = join_all(probes) => unreachable!("probes never finish"),
        };

        // A loop that was cancelled during an operation has not counted that operation as ended.
        self.progress.send_modify(|progress| {
            progress.writes_in_flight = 0;
            progress.reads_in_flight = 0;
        });
        result
    }

    /// Makes the extra reads that the run requests on this member, and polls for the leader. It never returns.
    async fn probe_loop(&self, member: usize) {
        let extra_reads = async {
            loop {
                self.extra_reads[member].notified().await;
                self.probe_one(member, ClientCommand::Read).await;
            }
        };
        tokio::join!(extra_reads, self.poll_leader(member));
    }

    /// Runs the user's leader command now and then, so that the history shows who led when. Without such a command it
    /// returns at once, since the leader can then only be identified by the load's own reads or writes.
    async fn poll_leader(&self, member: usize) {
        if self.leader_command != Some(ClientCommand::Leader) {
            return;
        }
        let client = ClientId { member, number: 2 * self.test.clients + 1 };
        let mut pause = LEADER_INTERVAL;
        loop {
            // A member that accepts writes again may have just been elected, so that ends the pause early.
            let was_failing =
                self.progress.borrow().members[member].has_failed(ClientCommand::Write);
            let accepts_writes_again = |progress: &ClientProgress| {
                was_failing && !progress.members[member].has_failed(ClientCommand::Write)
            };
            self.wait_for(pause, accepts_writes_again).await;

            let began = Instant::now();
            self.run(client, ClientCommand::Leader).await;
            pause = LEADER_INTERVAL.max(began.elapsed() * LEADER_PAUSE_FACTOR);
        }
    }

    /// Runs one writer or reader. It never returns.
    async fn run_client(&self, client: ClientId) {
        let is_writer = client.number <= self.test.clients;
        if is_writer {
            self.write_loop(client).await;
        } else {
            self.read_loop(client).await;
        }
        // The history is full. The run notices that and stops the load.
        std::future::pending::<()>().await;
    }

    async fn write_loop(&self, client: ClientId) {
        let mut has_succeeded = true;
        let mut batch_size = 1;
        let is_not_held =
            |progress: &ClientProgress| progress.members[client.member].writer_holds == 0;
        while !self.progress.borrow().is_full() {
            self.wait_for(Duration::MAX, is_not_held).await;
            let began = Instant::now();

            // A write replaces a register's value, so the first write after an outage would destroy the evidence that
            // the value was lost. A writer whose last attempt failed therefore reads first.
            if self.test.has_register() && !has_succeeded {
                self.run(client, ClientCommand::Read).await;
            }
            // A hold may have begun during that read.
            self.wait_for(Duration::MAX, is_not_held).await;
            if self.must_read_first(client.member) {
                // Counting this as a failure makes the next round read again.
                has_succeeded = false;
                sleep_until(began + self.retry_interval()).await;
                continue;
            }

            self.progress.send_modify(|progress| progress.writes_in_flight += 1);
            has_succeeded = self.run_batch(client, ClientCommand::Write, batch_size).await;
            self.progress.send_modify(|progress| progress.writes_in_flight -= 1);

            // `pause_after` limits the number of operations in the history, and `pause_for_growth` the size of the set,
            // which every read must return. Both are minimum times, so the longer one applies. They hold for all
            // writers together, so assume that each has sent such a batch.
            let pause_for_growth =
                self.progress.borrow().set.write_pause(batch_size * self.writer_count());
            let pause = self.pause_after(batch_size, has_succeeded).max(pause_for_growth);
            // Batches grow while writes succeed. After a failure the writer starts again with one write, rather than
            // sending a whole batch to a member that may be down.
            batch_size = if has_succeeded && self.may_batch_writes() {
                pace::next_batch(batch_size, began.elapsed().max(pause))
            } else {
                1
            };
            sleep_until(began + pause).await;
        }
    }

    /// Whether a writer may send several writes in one message, which only a long-lived client at full speed can use.
    /// A register gets no batches, because the writes of a batch overlap, and any of them could then explain its value.
    fn may_batch_writes(&self) -> bool {
        self.test.load.client.is_some() && !self.test.has_register() && self.interval().is_zero()
    }

    /// Whether this member's writers must wait, because no read of the register has succeeded since a server restarted.
    ///
    /// Trying one read before the write is not enough, because the server may come back between a failed read and the
    /// write. The wait is limited, as some systems cannot answer a read until they have written something.
    fn must_read_first(&self, member: usize) -> bool {
        if !self.test.has_register() {
            return false;
        }
        let progress = self.progress.borrow();
        let Some(last_read_began) = progress.last_read_began else { return false };
        let Some(interrupted_at) = progress.members[member].interrupted_at else { return false };
        let wait_max = self.test.recovery_timeout / 2;
        last_read_began < interrupted_at && interrupted_at.elapsed() < wait_max
    }

    async fn read_loop(&self, client: ClientId) {
        let is_not_held =
            |progress: &ClientProgress| progress.members[client.member].reader_holds == 0;
        while !self.progress.borrow().is_full() {
            self.wait_for(Duration::MAX, is_not_held).await;
            let began = Instant::now();

            self.progress.send_modify(|progress| progress.reads_in_flight += 1);
            let has_succeeded = self.run(client, ClientCommand::Read).await;
            self.progress.send_modify(|progress| progress.reads_in_flight -= 1);

            // Only a successful read adds a whole set to the history.
            let mut pause = self.pause_after(1, has_succeeded);
            if has_succeeded {
                pause = pause.max(self.progress.borrow().set.read_pause());
            }
            sleep_until(began + pause).await;
        }
    }

    /// Returns the number of writers on all members together.
    fn writer_count(&self) -> usize {
        self.test.clients * self.servers.members.len()
    }

    /// Returns the current minimum time between the starts of one client's operations.
    fn interval(&self) -> Duration {
        let progress = self.progress.borrow();
        if progress.is_preloading {
            return Duration::ZERO;
        }
        if progress.is_slowed {
            return SLOWED_INTERVAL.max(self.test.interval.unwrap_or_default());
        }
        let default =
            if self.test.load.client.is_some() { Duration::ZERO } else { COMMAND_INTERVAL };
        self.test.interval.unwrap_or(default)
    }

    /// Returns the time from the start of a batch of `count` operations to the start of the client's next one.
    fn pause_after(&self, count: usize, has_succeeded: bool) -> Duration {
        let mut pause = self.interval();
        if self.test.load.client.is_some() {
            let operations_so_far = self.progress.borrow().operations;
            pause =
                pause.max(pace::operation_pause(count * self.writer_count(), operations_so_far));
        }
        if !has_succeeded {
            pause = pause.max(self.retry_interval());
        }
        pause
    }

    /// Returns the pause after a failed operation, which is longer while any server is starting.
    fn retry_interval(&self) -> Duration {
        // A fork's servers have already started, even if it has no acknowledged write of its own yet.
        let has_no_write = self.progress.borrow().acknowledged == 0;
        let is_forming = has_no_write && self.history.log().inherited == 0;
        let is_any_vm_down = self.servers.members.iter().any(|member| member.agent().is_none());
        if is_forming || is_any_vm_down { RETRY_INTERVAL_AT_START } else { RETRY_INTERVAL }
    }
}
