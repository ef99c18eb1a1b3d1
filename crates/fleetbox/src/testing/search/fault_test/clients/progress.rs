//! The state that a run shares with its clients.
//!
//! [`ClientProgress`] lives in a watch channel, and information flows both ways. The clients record what they have
//! achieved, so that the run can wait for conditions such as "a write has succeeded since the fault began". The run
//! steers the clients, for example by stopping some of them for a while with a [`ClientHold`].

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::ClientCommand;
use super::operations::ClientError;
use super::pace::{OPERATIONS_MAX, SetGrowth};

/// The number of variants of [`ClientCommand`].
const COMMAND_COUNT: usize = 5;

#[derive(Default)]
pub(in crate::testing::search::fault_test) struct ClientProgress {
    /// The number of commands that have ended, whatever their outcome.
    pub operations: usize,
    /// The number of acknowledged writes.
    pub acknowledged: usize,
    pub set: SetGrowth,
    /// The latest request to which a long-lived client did not reply.
    pub unanswered_request: Option<UnansweredRequest>,
    /// The writers are preloading data, and ignore the test's interval.
    pub is_preloading: bool,
    /// A fault with the option `--then slow` has ended, and has slowed the clients down for the rest of the run.
    pub is_slowed: bool,
    /// The longest time that a successful operation has taken.
    pub slowest_success: Duration,
    pub has_cas_succeeded: bool,
    /// When the latest successful read on any member began.
    pub(super) last_read_began: Option<Instant>,
    /// How many writers and readers are waiting for an answer. The single commands that the run requests are not
    /// counted.
    pub writes_in_flight: usize,
    pub(super) reads_in_flight: usize,
    pub members: Vec<MemberProgress>,
}

#[derive(Clone, Default)]
pub(in crate::testing::search::fault_test) struct MemberProgress {
    /// When the latest acknowledged write on this member began. A write that began before a fault may have been stored
    /// before it, so the time of its acknowledgement would not show that writes work during the fault.
    pub(super) last_write_began: Option<Instant>,
    /// Whether a read has ever succeeded on this member.
    pub has_read: bool,
    /// When this member's server last went down, or any member's server was last started. In a test of a single value
    /// (a *register*), the writers then wait for a read, because a write would hide a lost value.
    pub interrupted_at: Option<Instant>,
    /// How many [`ClientHold`]s apply to this member's writers, and to its readers.
    pub(super) writer_holds: usize,
    pub(super) reader_holds: usize,
    /// The member's VM is paused, so its operations do not time out.
    pub is_paused: bool,
    /// The error from the latest run of each [`ClientCommand`], indexed by the variant. A success clears it.
    pub(super) errors: [Option<ClientError>; COMMAND_COUNT],
}

/// A request to which a long-lived client has not replied, for example because it hung or exited.
pub(in crate::testing::search::fault_test) struct UnansweredRequest {
    pub began: Instant,
    pub reason: String,
}

impl ClientProgress {
    /// Whether any member has acknowledged a write that began at `since` or later.
    pub(crate) fn has_write_since(&self, since: Instant) -> bool {
        self.members.iter().any(|member| member.has_write_since(since))
    }

    /// Whether the history has reached its size limit.
    pub(crate) fn is_full(&self) -> bool {
        self.operations >= OPERATIONS_MAX || self.set.is_full()
    }
}

impl MemberProgress {
    /// Whether this member has acknowledged a write that began at `since` or later.
    pub(crate) fn has_write_since(&self, since: Instant) -> bool {
        self.last_write_began.is_some_and(|began| began >= since)
    }

    /// Whether the latest run of the command on this member failed.
    pub(crate) fn has_failed(&self, command: ClientCommand) -> bool {
        self.errors[command as usize].is_some()
    }

    /// Whether the latest run of the command on this member timed out.
    pub(crate) fn has_timed_out(&self, command: ClientCommand) -> bool {
        self.errors[command as usize].as_ref().is_some_and(|error| error.is_timeout)
    }
}

/// Which of a member's clients a [`ClientHold`] stops. The member's *probe*, its client for single commands on request,
/// is never held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::testing::search::fault_test) enum HeldClients {
    Writers,
    Readers,
    All,
}

/// Keeps some clients from starting an operation until it is dropped. Operations in flight continue. Holds are counted,
/// so they can overlap.
#[must_use]
pub(in crate::testing::search::fault_test) struct ClientHold {
    progress: watch::Sender<ClientProgress>,
    held: HeldClients,
    /// The indexes of the members whose clients are held.
    members: Vec<usize>,
}

impl ClientHold {
    pub(super) fn new(
        progress: watch::Sender<ClientProgress>,
        held: HeldClients,
        members: Vec<usize>,
    ) -> Self {
        let hold = Self { progress, held, members };
        hold.change_counts(|count| *count += 1);
        hold
    }

    fn change_counts(&self, change: fn(&mut usize)) {
        let holds_writers = matches!(self.held, HeldClients::Writers | HeldClients::All);
        let holds_readers = matches!(self.held, HeldClients::Readers | HeldClients::All);
        self.progress.send_modify(|progress| {
            for member in &self.members {
                if holds_writers {
                    change(&mut progress.members[*member].writer_holds);
                }
                if holds_readers {
                    change(&mut progress.members[*member].reader_holds);
                }
            }
        });
    }
}

impl Drop for ClientHold {
    fn drop(&mut self) {
        self.change_counts(|count| *count -= 1);
    }
}
