//! Owns turning a failing state into a [`CrashFinding`]: which marks, files and blocks it lacks.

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

/// How many lost blocks, kept blocks, changed paths and differing files are looked at.
const LOOKUPS_MAX: usize = 1000;
/// How long the guest may take to list the files of one state.
const LISTING_TIME: Duration = Duration::from_mins(2);

/// The file that owns the block at each of some disk offsets.
pub(super) type BlockOwners = BTreeMap<u64, String>;

pub(super) struct ExplainedFinding {
    pub finding: CrashFinding,
    pub owners: BlockOwners,
}

#[derive(Default, Deserialize)]
struct FileComparison {
    files: Vec<ComparedFile>,
    differing: usize,
    just_changed: usize,
    unreadable: usize,
}

pub(super) async fn explain(
    pool: &ForkPool<'_, '_>,
    found: &ConfirmedFailure<'_>,
    name: String,
    fault: Option<InjectedFault>,
) -> Result<ExplainedFinding> {
    let ConfirmedFailure { run, state, failure, .. } = found;
    let marks = state.marks(&run.events);
    // The page cache is gone by now, so the check cannot be repeated with fewer marks.
    let is_cached = fault.is_some_and(|fault| fault.page_cache_kept);
    let lost_marks =
        if is_cached { Vec::new() } else { minimize::find_lost_marks(pool, found).await? };
    let failed_offset = run.events.iter().find_map(|event| match event.note()? {
        RecordingNote::FailedWrite { offset } => Some(offset),
        _ => None,
    });
    let lost_offsets: Vec<_> =
        state.lost_pieces(&run.events).map(|piece| piece.range.start).take(LOOKUPS_MAX).collect();
    let kept = state.unflushed(&run.events).enumerate().filter(|(index, _)| !state.loses(*index));
    let kept_offsets: Vec<_> = kept.map(|(_, piece)| piece.range.start).take(LOOKUPS_MAX).collect();

    let mut offsets = BTreeSet::new();
    offsets.extend(lost_offsets.iter().chain(&kept_offsets).chain(&failed_offset));
    offsets.extend(page::labelled_offsets(&run.events, state.point));
    let loses_mark = !lost_marks.is_empty() && follows_mark(&run.events, state.point);
    let previous = (!loses_mark && fault.is_none()).then(|| previous_state(&run.events, state));
    let mut inspector =
        FileInspector { saved: pool.saved, found, previous, offsets, owners: BlockOwners::new() };
    let mut fork = pool.any_fork().await?;
    let vm = fork.vm.clone();
    let compared = unless_panicked(&vm, inspector.compare(&mut fork, marks.len())).await;
    // It has seen the uncrashed disk.
    fork.destroy().await;
    let owners = inspector.owners;
    let files_note = match &compared {
        Err(e) => Some(format!("the files could not be compared: {e}")),
        Ok(all) if all.differing > LOOKUPS_MAX => {
            Some(format!("{} files differ in total", all.differing))
        }
        Ok(all) if all.unreadable > 0 => {
            Some(format!("{} paths could not be read", all.unreadable))
        }
        Ok(_) => None,
    };
    let FileComparison { mut files, just_changed, .. } = compared.unwrap_or_default();
    files.truncate(2 * LOOKUPS_MAX);

    let owners_of = |offsets: &[u64]| {
        offsets.iter().filter_map(|offset| owners.get(offset)).map(String::as_str).collect()
    };
    let evidence = CrashEvidence {
        files: &files,
        changes: run.changes.as_deref().unwrap_or_default(),
        marks_before_crash: marks.len(),
        loses_mark,
        just_changed_count: just_changed,
        lost_owners: owners_of(&lost_offsets),
        kept_owners: owners_of(&kept_offsets),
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
        shell: format!("{}fleetbox crash shell {name}", pool.saved.snapshot.engine.setting()),
        name,
        marks,
        lost_marks,
        files_note,
        is_shrunk: true,
        fault,
        is_during_recovery: run.recovery_start().is_some(),
        alike: 0,
    };
    if fault.is_some() {
        // The usual explanations compare with a disk that has every write, and this run has no such disk.
        let file = failed_offset.and_then(|offset| owners.get(&offset));
        let lost_name = evidence.lost_name().filter(|_| !finding.lost_marks.is_empty());
        finding.causes =
            describe_failed_request(&run.events, file, lost_name).into_iter().collect();
        finding.files.clear();
        finding.files_note = None;
        finding.lost_blocks.clear();
    }
    Ok(ExplainedFinding { finding, owners })
}

/// The flushed disk from before the state's last write. It lacks this failure, because a finding is the earliest of its kind.
fn previous_state(events: &[DiskEvent], state: &CrashState) -> CrashState {
    let is_write = |event: &DiskEvent| !event.range().is_empty();
    let last_write = events.iter().take(state.point).rposition(is_write).unwrap_or(0);
    let last_barrier = events[..last_write].iter().rposition(DiskEvent::is_barrier);
    CrashState::whole(last_barrier.map_or(0, |index| index + 1), false)
}

/// Where the fault struck, since a request's number means little to the workload's author.
fn describe_failed_request(
    events: &[DiskEvent],
    file: Option<&String>,
    lost_name: Option<String>,
) -> Option<String> {
    let index = events.iter().position(DiskEvent::is_failed_request)?;
    let last_mark = events[..index].iter().rev().find_map(DiskEvent::mark);
    let moment = last_mark
        .map_or_else(|| "before any mark".to_owned(), |mark| format!("after the mark {mark:?}"));
    Some(match (file, lost_name) {
        (Some(file), _) => format!("a write to {file:?} failed {moment}"),
        (None, Some(lost)) => format!(
            "{lost} never reached the disk, because a request failed {moment}: check the result of each sync, including the directory's"
        ),
        (None, None) => format!("the request failed {moment}"),
    })
}

struct FileInspector<'a> {
    saved: &'a SavedSetup,
    found: &'a ConfirmedFailure<'a>,
    /// From [`previous_state`], if the causes need it.
    previous: Option<CrashState>,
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
        self.list_files(fork, "before", &CrashState::whole(0, false)).await?;
        self.list_files(fork, "uncrashed", &run.uncrashed_state()).await?;
        if let Some(previous) = self.previous.take() {
            self.list_files(fork, "previous", &previous).await?;
        }
        // Blocks are reused, so owners from the time of the crash replace those from the end.
        let nothing_lost = state.losing([]);
        if nothing_lost != *state {
            self.list_files(fork, "sent", &nothing_lost).await?;
        }
        self.list_files(fork, "crashed", state).await?;
        // A file can be lost although the uncrashed disk lacks it too, because the workload deletes it later.
        let changed = run
            .changes
            .iter()
            .flatten()
            .rev()
            .filter(|change| change.marks_before < marks_before_crash);
        let also = changed.take(LOOKUPS_MAX).map(|change| change.path.clone()).collect();
        fork.agent.ask(AgentRequest::CompareFiles { also }, AGENT_TIMEOUT).await
    }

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
        // An owner is copied for each of its lost blocks, so its length needs a bound.
        let asked = owners.into_iter().filter(|(offset, _)| self.offsets.contains(offset));
        self.owners.extend(asked.map(|(offset, path)| (offset, format!("{path:.1000}"))));
        Ok(())
    }
}

/// When the power was cut, in words.
pub(super) fn describe_moment(events: &[DiskEvent], point: usize) -> String {
    let (before, after) = events.split_at(point.min(events.len()));
    for (index, event) in before.iter().enumerate() {
        if let Some(RecordingNote::RecoveryBegins { first_cut }) = event.note() {
            let second_cut = describe_moment(&events[index + 1..], before.len() - index - 1);
            return format!(
                "{}, and again {second_cut} of the recovery",
                harmless(first_cut.as_bytes())
            );
        }
    }
    if let Some(mark) = before.last().and_then(DiskEvent::mark) {
        return format!("after the mark {mark:?}");
    }
    match after.iter().find(|event| event.note().is_none()) {
        None => "at the end".to_owned(),
        Some(DiskEvent::Mark(mark)) => format!("before the mark {mark:?}"),
        Some(_) => {
            format!("during flush {}", 1 + before.iter().filter(|event| event.is_barrier()).count())
        }
    }
}

fn replay_command(saved: &SavedSetup, name: &str) -> String {
    let place = saved.snapshot.engine.setting();
    if saved.settings.check_command.is_some() {
        return format!("{place}fleetbox crash replay {name}");
    }
    let test = format!("::{}", std::thread::current().name().unwrap_or_default());
    format!("{place}{}={name} {}", env::REPLAY, reproduce::command(&test))
}
