//! Turns a failing crash state into a [`CrashFinding`], which says what was lost: marks, files and blocks.
//!
//! The host only knows disk offsets. To learn about files, it has a fork mount the failing state and a few reference
//! states, one after another. The crash agent lists the files of each, finds the *owners* of blocks (the files that
//! they belong to), and compares the lists. `causes` then draws its conclusions from that comparison.
//!
//! A crash state is one of the disk contents that a power cut could leave, and the *uncrashed disk* has every write. A
//! *mark* is a line with which the workload records that the program has acknowledged a change. A *fork* is a copy of
//! the VM, and the *crash agent* is fleetbox's helper in its guest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;

use super::agent::{AGENT_TIMEOUT, AgentRequest};
use super::causes::CrashEvidence;
use super::files::ComparedFile;
use super::forks::{CheckFork, ForkPool};
use super::panics::unless_panicked;
use super::saved::SavedSetup;
use super::search::ConfirmedFailure;
use super::states::follows_mark;
use super::{CrashFinding, LostBlock, minimize, page};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::model::crash::{CrashState, DiskEvent, InjectedFault, RecordingNote};
use crate::testing::bundle::reproduce;

/// Bounds each list in an explanation: the lost blocks, the kept blocks, the changed paths and the differing files.
const LOOKUPS_MAX: usize = 1000;
/// How long the guest may take to list the files of one state.
const LISTING_TIME: Duration = Duration::from_mins(2);

/// Maps disk offsets to the paths of the files that own those blocks.
pub(super) type BlockOwners = BTreeMap<u64, String>;

pub(super) struct ExplainedFinding {
    pub finding: CrashFinding,
    /// For labelling the writes on the finding's page.
    pub owners: BlockOwners,
}

/// The agent's answer to [`AgentRequest::CompareFiles`].
#[derive(Default, Deserialize)]
struct FileComparison {
    files: Vec<ComparedFile>,
    /// The total number of files that differ between the failing state and the uncrashed disk.
    differing: usize,
    /// The total number of files that differ between the failing state and the [`previous_state`].
    just_changed: usize,
    /// The number of paths that could not be read in some state.
    unreadable: usize,
}

/// The disk offsets whose owners may explain a failure.
struct SuspectOffsets {
    /// Unflushed blocks that the state has lost.
    lost: Vec<u64>,
    /// Unflushed blocks that the state has kept.
    kept: Vec<u64>,
    /// The write that an injected I/O error has failed.
    failed_write: Option<u64>,
}

impl SuspectOffsets {
    fn new(events: &[DiskEvent], state: &CrashState) -> Self {
        let mut lost = Vec::new();
        let mut kept = Vec::new();
        for (index, piece) in state.unflushed(events).enumerate() {
            let offsets = if state.loses(index) { &mut lost } else { &mut kept };
            if offsets.len() < LOOKUPS_MAX {
                offsets.push(piece.range.start);
            }
        }

        let failed_write = events.iter().find_map(|event| match event.note()? {
            RecordingNote::FailedWrite { offset } => Some(offset),
            _ => None,
        });
        Self { lost, kept, failed_write }
    }

    fn all(&self) -> BTreeSet<u64> {
        self.lost.iter().chain(&self.kept).chain(&self.failed_write).copied().collect()
    }
}

/// Describes a confirmed failure. If the files cannot be compared, the finding says so and contains the rest.
pub(super) async fn explain(
    pool: &ForkPool<'_, '_>,
    found: &ConfirmedFailure<'_>,
    name: String,
    fault: Option<InjectedFault>,
) -> Result<ExplainedFinding> {
    let ConfirmedFailure { run, state, failure, .. } = found;
    let marks = state.marks(&run.events);
    // Finding the lost marks means repeating the check. That is impossible if it failed with the workload's page cache,
    // which is gone by now.
    let needs_page_cache = fault.is_some_and(|fault| fault.page_cache_kept);
    let lost_marks =
        if needs_page_cache { Vec::new() } else { minimize::find_lost_marks(pool, found).await? };
    // A missing sync shows right after its mark, and the search reports the earliest failure. So if a mark is only lost
    // at a later point, later writes have destroyed the change, which is treated as corruption.
    let loses_mark = !lost_marks.is_empty() && follows_mark(&run.events, state.point);

    let suspects = SuspectOffsets::new(&run.events, state);
    let mut offsets = suspects.all();
    offsets.extend(page::labelled_offsets(&run.events, state.point));
    // Only the causes of corruption depend on which files the last writes have changed.
    let needs_previous = !loses_mark && fault.is_none();
    let previous = needs_previous.then(|| previous_state(&run.events, state));
    let mut inspector =
        FileInspector { saved: pool.saved, found, previous, offsets, owners: BlockOwners::new() };

    let mut fork = pool.any_fork().await?;
    let vm = fork.vm.clone();
    let comparison = unless_panicked(&vm, inspector.compare(&mut fork, marks.len())).await;
    // The fork has seen the uncrashed disk, which could hide a loss from a later check.
    fork.destroy().await;

    let owners = inspector.owners;
    let files_note = describe_incomplete_comparison(&comparison);
    let FileComparison { mut files, just_changed, .. } = comparison.unwrap_or_default();
    // The guest is not trusted. A correct agent sends at most two bounded lists: the differing files, and the changed
    // paths that it was asked for.
    files.truncate(2 * LOOKUPS_MAX);

    let evidence = CrashEvidence {
        files: &files,
        changes: run.changes.as_deref().unwrap_or_default(),
        marks_before_crash: marks.len(),
        loses_mark,
        just_changed_count: just_changed,
        lost_owners: owners_of(&owners, &suspects.lost),
        kept_owners: owners_of(&owners, &suspects.kept),
    };
    let lost_blocks = state.lost_pieces(&run.events).map(|piece| LostBlock {
        offset: piece.range.start,
        bytes: piece.range.end - piece.range.start,
        file: owners.get(&piece.range.start).cloned(),
    });
    let mut finding = CrashFinding {
        when: describe_moment(&run.events, state.point),
        model: run.id.model,
        failure: failure.kind,
        message: failure.message.clone(),
        next_mark: run.events.iter().skip(state.point).find_map(DiskEvent::mark).map(str::to_owned),
        causes: evidence.likely_causes(),
        files: files.iter().filter_map(ComparedFile::difference).take(LOOKUPS_MAX).collect(),
        lost_blocks: lost_blocks.collect(),
        replay: replay_command(pool.saved, &name),
        shell: format!("{}fleetbox crash shell {name}", pool.saved.snapshot.engine.shell_prefix()),
        name,
        marks,
        lost_marks,
        files_note,
        // The caller overwrites this, because only it knows whether shrinking the state ran to completion.
        is_shrunk: true,
        fault,
        is_during_recovery: run.recovery_start().is_some(),
        alike: 0,
    };

    if fault.is_some() {
        // The usual explanations compare the state with a disk that contains every write. After an I/O error there is
        // no such disk, so they are replaced by a description of the failed request.
        let failed_file = suspects.failed_write.and_then(|offset| owners.get(&offset));
        let lost_name = if finding.lost_marks.is_empty() { None } else { evidence.lost_name() };
        finding.causes =
            describe_failed_request(&run.events, failed_file, lost_name).into_iter().collect();
        finding.files.clear();
        finding.files_note = None;
        finding.lost_blocks.clear();
    }
    Ok(ExplainedFinding { finding, owners })
}

fn owners_of<'a>(owners: &'a BlockOwners, offsets: &[u64]) -> BTreeSet<&'a str> {
    offsets.iter().filter_map(|offset| owners.get(offset)).map(String::as_str).collect()
}

/// Says why a finding's list of files is incomplete, if it is.
fn describe_incomplete_comparison(result: &Result<FileComparison>) -> Option<String> {
    match result {
        Err(e) => Some(format!("the files could not be compared: {e}")),
        Ok(comparison) if comparison.differing > LOOKUPS_MAX => {
            Some(format!("{} files differ in total", comparison.differing))
        }
        Ok(comparison) if comparison.unreadable > 0 => {
            Some(format!("{} paths could not be read", comparison.unreadable))
        }
        Ok(_) => None,
    }
}

/// The disk at the last flush before the state's last write. The search reports the earliest failure of its kind, so
/// that disk does not have the failure, and the cause lies in what has changed since.
fn previous_state(events: &[DiskEvent], state: &CrashState) -> CrashState {
    let is_write = |event: &DiskEvent| !event.range().is_empty();
    let last_write = events.iter().take(state.point).rposition(is_write).unwrap_or(0);
    let last_barrier = events[..last_write].iter().rposition(DiskEvent::is_barrier);
    CrashState::whole(last_barrier.map_or(0, |index| index + 1), false)
}

/// Describes an injected I/O error in terms of files and marks, since the number of a disk request means little to the
/// workload's author. Returns `None` if no request has failed, as on a full disk.
fn describe_failed_request(
    events: &[DiskEvent],
    failed_file: Option<&String>,
    lost_name: Option<String>,
) -> Option<String> {
    let index = events.iter().position(DiskEvent::is_failed_request)?;
    let moment = match events[..index].iter().rev().find_map(DiskEvent::mark) {
        Some(mark) => format!("after the mark {mark:?}"),
        None => "before any mark".to_owned(),
    };
    Some(match (failed_file, lost_name) {
        (Some(file), _) => format!("a write to {file:?} failed {moment}"),
        (None, Some(lost)) => format!(
            "{lost} never reached the disk, because a request failed {moment}: check the result of each sync, including the directory's"
        ),
        (None, None) => format!("the request failed {moment}"),
    })
}

/// Compares the files of a failing state with other states, and collects the owners of blocks along the way.
struct FileInspector<'a> {
    saved: &'a SavedSetup,
    found: &'a ConfirmedFailure<'a>,
    /// The [`previous_state`], if the causes need it.
    previous: Option<CrashState>,
    /// The offsets whose owners are wanted.
    offsets: BTreeSet<u64>,
    owners: BlockOwners,
}

impl FileInspector<'_> {
    async fn compare(
        &mut self,
        fork: &mut CheckFork,
        marks_before_crash: usize,
    ) -> Result<FileComparison> {
        let ConfirmedFailure { run, state, .. } = self.found;

        // The agent needs these two states first, and in this order.
        self.list_files(fork, "before", &CrashState::whole(0, false)).await?;
        self.list_files(fork, "uncrashed", &run.uncrashed_state()).await?;
        if let Some(previous) = self.previous.take() {
            self.list_files(fork, "previous", &previous).await?;
        }

        // A block can change its owner during the workload. So the states from the time of the crash are listed last,
        // and their owners replace the ones from the end. "sent" has everything that the kernel had sent to the disk.
        let nothing_lost = state.losing([]);
        if nothing_lost != *state {
            self.list_files(fork, "sent", &nothing_lost).await?;
        }
        self.list_files(fork, "crashed", state).await?;

        // A lost file does not differ from the uncrashed disk if the workload deletes it later. So also ask about the
        // paths that were changed before the last mark, starting with the most recent.
        let changes = run.changes.as_deref().unwrap_or_default();
        let marked = changes.iter().rev().filter(|change| change.marks_before < marks_before_crash);
        let also = marked.take(LOOKUPS_MAX).map(|change| change.path.clone()).collect();
        fork.agent.ask(AgentRequest::CompareFiles { also }, AGENT_TIMEOUT).await
    }

    /// Loads a state into the fork's disk, and has the agent list its files under `name`.
    async fn list_files(
        &mut self,
        fork: &mut CheckFork,
        name: &'static str,
        state: &CrashState,
    ) -> Result<()> {
        self.saved.load_state(&fork.vm, self.found.run.id, state).await?;
        let offsets = self.offsets.iter().copied().collect();
        let request =
            AgentRequest::ListFiles { state: name, offsets, limit_s: LISTING_TIME.as_secs() };
        let Some(owners) = fork.agent.ask::<Option<BlockOwners>>(request, AGENT_TIMEOUT).await?
        else {
            return Err(Error::new(
                ErrorKind::TimedOut,
                "there are more than 250,000, or reading them takes over 2 minutes",
            ));
        };

        // The answer comes from the guest. A path is later copied for each of its lost blocks, so its length is
        // bounded.
        for (offset, path) in owners {
            if self.offsets.contains(&offset) {
                self.owners.insert(offset, format!("{path:.1000}"));
            }
        }
        Ok(())
    }
}

/// Describes a crash point so that it completes the sentence "the power is cut ...", as in "during flush 3".
pub(super) fn describe_moment(events: &[DiskEvent], point: usize) -> String {
    let (before, after) = events.split_at(point.min(events.len()));

    // A point within a recovery stands for two power cuts. The second one is counted from the start of the recovery.
    for (index, event) in before.iter().enumerate() {
        if let Some(RecordingNote::RecoveryBegins { first_cut }) = event.note() {
            let recovery_start = index + 1;
            let second_cut =
                describe_moment(&events[recovery_start..], before.len() - recovery_start);
            return format!(
                "{}, and again {second_cut} of the recovery",
                harmless(first_cut.as_bytes())
            );
        }
    }

    if let Some(mark) = before.last().and_then(DiskEvent::mark) {
        return format!("after the mark {mark:?}");
    }
    // fleetbox's own notes are stored as marks too, and must be skipped.
    match after.iter().find(|event| event.note().is_none()) {
        None => "at the end".to_owned(),
        Some(DiskEvent::Mark(mark)) => format!("before the mark {mark:?}"),
        Some(_) => {
            let completed_flushes = before.iter().filter(|event| event.is_barrier()).count();
            format!("during flush {}", completed_flushes + 1)
        }
    }
}

/// The shell command that checks the finding again.
fn replay_command(saved: &SavedSetup, name: &str) -> String {
    let engine_prefix = saved.snapshot.engine.shell_prefix();
    if saved.settings.check_command.is_some() {
        return format!("{engine_prefix}fleetbox crash replay {name}");
    }

    // A check in Rust can only be replayed by its own test, which libtest runs on a thread of the same name.
    let test = format!("::{}", std::thread::current().name().unwrap_or_default());
    format!("{engine_prefix}{}={name} {}", env::REPLAY, reproduce::command(&test))
}
