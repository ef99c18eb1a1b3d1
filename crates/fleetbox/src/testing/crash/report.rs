//! Owns the result of a crash test, and its text.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::checker::{Checkers, Objection};
use super::hunt::least;
use super::states::is_point;
use crate::base::env;
use crate::base::error::Result;
use crate::base::words::words;
use crate::model::crash::{CrashState, DiskEvent};
use crate::testing::bundle::reproduce;

/// So many lost blocks are looked up in the file system, and so many blocks or marks are printed.
const LOOKED_UP: usize = 1000;
const PRINTED: usize = 10;

/// The result of a [`CrashTest`](super::CrashTest). `Display` tells all of it.
#[derive(Debug, Clone)]
#[must_use = "a finding fails no test until `assert_passed`"]
#[non_exhaustive]
pub struct CrashReport {
    /// The recorded writes and discards.
    pub writes: usize,
    /// The recorded flushes, with those of the mount before the workload and of the sync after it.
    pub flushes: usize,
    /// The recorded marks.
    pub marks: usize,
    /// The crash points.
    pub points: usize,
    /// The distinct states at those points.
    pub states: usize,
    /// How many of them were checked before a finding or the end of the budget.
    pub checked: usize,
    /// How many failed in a used fork, but passed in a new one.
    pub unconfirmed: usize,
    /// The time that checking took, without shrinking.
    pub checking: Duration,
    /// The first crash that fails.
    pub finding: Option<CrashFinding>,
    /// The page that draws the finding.
    pub page: Option<PathBuf>,
}

words! {
    /// How a crash state has failed.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum CrashFailure {
        /// The file system cannot be mounted.
        Mount = "mount" => "the mount fails",
        /// The check has failed.
        Check = "check" => "the check fails",
        /// The guest has a [problem](crate::Vm::health), such as a kernel panic.
        Health = "health" => "the guest has a problem",
        /// Mount and check took too long.
        Timeout = "timeout" => "the check hangs",
    }

    /// Its word in JSON.
    pub fn as_str;
}

/// A crash that fails. Marks and file names are a guest's text; see [`harmless`](crate::harmless).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CrashFinding {
    /// Its name for [`CrashReplay`](super::CrashReplay).
    pub name: String,
    /// When the power was cut, in words.
    pub when: String,
    /// How it fails.
    pub failure: CrashFailure,
    /// What the check, the mount or the guest said.
    pub message: String,
    /// The marks before the crash.
    pub marks: Vec<String>,
    /// Those from the first one that the check misses. Empty if it fails without any mark, too.
    pub lost_marks: Vec<String>,
    /// The unflushed blocks that the disk lacks. Empty if it has all that the guest's kernel had sent.
    pub lost_blocks: Vec<LostBlock>,
    /// Whether shrinking came to its end.
    pub is_shrunk: bool,
    /// The command that checks this state again.
    pub replay: String,
    /// The command that opens a shell on it.
    pub shell: String,
}

/// A part of a write that did not reach the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostBlock {
    /// Its place on the disk, in bytes.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
    /// The file or directory that has it. `None` for the journal and other metadata, and on btrfs.
    pub file: Option<String>,
}

impl CrashReport {
    pub(super) fn of(events: &[DiskEvent], states: usize) -> Self {
        let count = |is: fn(&DiskEvent) -> bool| events.iter().filter(|event| is(event)).count();
        Self {
            writes: count(|event| !event.range().is_empty()),
            flushes: count(DiskEvent::is_barrier),
            marks: count(|event| event.mark().is_some()),
            points: (0..=events.len()).filter(|point| is_point(events, *point)).count(),
            states,
            checked: 0,
            unconfirmed: 0,
            checking: Duration::ZERO,
            finding: None,
            page: None,
        }
    }

    /// Fails the test if there is a finding.
    ///
    /// # Panics
    /// With this report.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.finding.is_none(), "{self}");
    }
}

impl CrashFinding {
    /// Asks forks which marks and files the state has lost.
    pub(super) async fn of(
        checkers: &Checkers<'_, '_>,
        state: &CrashState,
        (failure, message): Objection,
        is_shrunk: bool,
    ) -> Result<Self> {
        let (recorded, events, name) =
            (checkers.recorded, &checkers.recorded.events, checkers.recorded.name.to_string());
        let marks = state.marks(events);
        let fails =
            async |count| Ok(checkers.judge(checkers.any().await?, state, count).await?.is_some());
        let needed =
            if failure == CrashFailure::Check { least(marks.len(), fails).await? } else { 0 };
        let lost_marks =
            needed.checked_sub(1).map_or_else(Vec::new, |first| marks[first..].to_vec());

        let lost: Vec<_> = state
            .unflushed(events)
            .enumerate()
            .filter(|(piece, _)| state.loses(*piece))
            .map(|(_, (_, range))| range)
            .collect();
        let offsets: Vec<_> = lost.iter().take(LOOKED_UP).map(|range| range.start).collect();
        let mut owners = checkers.owners(&state.losing([]), &offsets).await?.into_iter();
        let block = |range: &std::ops::Range<u64>| LostBlock {
            offset: range.start,
            bytes: range.end - range.start,
            file: owners.next().flatten(),
        };

        let before = &events[..state.point.min(events.len())];
        let when = match before.last().and_then(DiskEvent::mark) {
            Some(mark) => format!("after the mark {mark:?}"),
            None if before.len() == events.len() => "at the end".to_owned(),
            None => format!(
                "during flush {}",
                1 + before.iter().filter(|event| event.is_barrier()).count()
            ),
        };
        let place = recorded.snapshot.engine.setting();
        let replay = match recorded.finding.check {
            Some(_) => format!("{place}fleetbox crash replay {name}"),
            None => format!(
                "{place}{}={name} {}",
                env::REPLAY,
                reproduce::command(&format!(
                    "::{}",
                    std::thread::current().name().unwrap_or_default()
                ))
            ),
        };
        let (lost_blocks, shell) =
            (lost.iter().map(block).collect(), format!("{place}fleetbox crash shell {name}"));
        Ok(Self {
            name,
            when,
            failure,
            message,
            marks,
            lost_marks,
            lost_blocks,
            is_shrunk,
            replay,
            shell,
        })
    }
}

fn list(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    lines: impl ExactSizeIterator<Item = String>,
) -> fmt::Result {
    let more = lines.len().saturating_sub(PRINTED);
    let mut lines = lines.take(PRINTED).chain((more > 0).then(|| format!("and {more} more")));
    lines.try_for_each(|line| writeln!(f, "{title:<12}{line}"))
}

impl fmt::Display for CrashFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} if the power is cut {}", self.failure, self.when)?;
        self.message.lines().try_for_each(|line| writeln!(f, "  | {line}"))?;
        list(f, "lost mark:", self.lost_marks.iter().map(|mark| format!("{mark:?}")))?;
        let block = |LostBlock { offset, bytes, file }: &LostBlock| match file {
            Some(file) => format!("{bytes} bytes at {offset}, of {file:?}"),
            None => format!("{bytes} bytes at {offset}, of metadata or an unknown file"),
        };
        list(f, "lost block:", self.lost_blocks.iter().map(block))?;
        if self.lost_blocks.is_empty() {
            writeln!(
                f,
                "lost block: none; the disk has all that the guest's kernel had sent to it"
            )?;
        }
        if !self.is_shrunk {
            writeln!(f, "a smaller crash may fail, too: shrinking did not come to its end")?;
        }
        write!(f, "replay:     {}\nshell:      {}", self.replay, self.shell)
    }
}

impl fmt::Display for CrashReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { writes, flushes, marks, points, states, checked, unconfirmed, .. } = self;
        match &self.finding {
            Some(finding) => writeln!(f, "{finding}")?,
            None if checked < states => writeln!(f, "no state has failed within the budget")?,
            None => writeln!(f, "no state has failed")?,
        }
        self.page.iter().try_for_each(|page| writeln!(f, "page:       {}", page.display()))?;
        if *unconfirmed > 0 {
            writeln!(
                f,
                "{unconfirmed} failed only in a used fork: the check is unsteady, or needs fresh forks"
            )?;
        }
        write!(
            f,
            "checked {checked} of {states} states in {:.0} s (crash points: {points}, writes: {writes}, flushes: {flushes}, marks: {marks})",
            self.checking.as_secs_f64()
        )
    }
}
