//! Owns the order in which a crash test checks states: to the first point that fails, and then to the fewest lost blocks.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::sync::watch;

use super::checker::{Checkers, Objection};
use super::states::{Crash, EVERYTHING};
use super::{CrashFailure, CrashFinding, CrashReport, CrashTest, page};
use crate::base::error::{Error, Result};
use crate::model::crash::{CrashState, DiskEvent};

/// After this time a finding is reported as small as it is then.
const SHRINK: Duration = Duration::from_mins(5);

pub(super) struct Hunt<'a, 'c> {
    test: &'a CrashTest,
    checkers: &'a Checkers<'a, 'c>,
    events: &'a [DiskEvent],
    states: Vec<Vec<Crash>>,
    /// For each state that was checked: at which point, and whether it has passed.
    verdicts: RefCell<BTreeMap<usize, (usize, bool)>>,
    began: Instant,
}

/// A state that has failed once.
struct Suspect {
    place: usize,
    crash: Crash,
    objection: Objection,
    in_fresh_fork: bool,
}

impl<'a, 'c> Hunt<'a, 'c> {
    pub(super) fn new(test: &'a CrashTest, checkers: &'a Checkers<'a, 'c>) -> Self {
        let events = &checkers.recorded.events;
        Self {
            test,
            checkers,
            events,
            states: test.subsets.crashes(events),
            verdicts: RefCell::default(),
            began: Instant::now(),
        }
    }

    fn state(&self, crash: Crash) -> CrashState {
        self.test.subsets.state(self.events, crash)
    }

    async fn in_fresh_fork(&self, state: &CrashState) -> Result<Option<Objection>> {
        self.checkers.judge(self.checkers.fresh().await?, state, usize::MAX).await
    }

    async fn fails(&self, state: &CrashState, kind: CrashFailure) -> Result<bool> {
        let objection = self.checkers.judge(self.checkers.any().await?, state, usize::MAX).await?;
        Ok(objection.is_some_and(|objection| objection.0 == kind))
    }

    pub(super) async fn run(self) -> Result<CrashReport> {
        let (narrator, mut report) =
            (&self.test.narrator, CrashReport::of(self.events, self.states.len()));
        narrator.say(&format!("{} states to check, after the disk without a crash", report.states));
        if let Some((_, why)) =
            self.in_fresh_fork(&self.state((self.events.len(), EVERYTHING))).await?
        {
            let hint = "it must pass on all that the workload wrote, in a machine where only the set-up ran";
            return Err(Error::refused("the check fails without a crash", hint).detail(why));
        }
        let (mut found, mut before) = (None, usize::MAX);
        while let Some(Suspect { place, crash, objection, in_fresh_fork }) =
            self.sweep(before).await?
        {
            let confirmed = if in_fresh_fork {
                Some(objection)
            } else {
                self.in_fresh_fork(&self.state(crash)).await?
            };
            let Some(objection) = confirmed else {
                report.unconfirmed += 1;
                self.verdicts.borrow_mut().insert(place, (crash.0, true));
                continue;
            };
            // A state is checked with the most marks that it can have. It may fail with fewer, and so may others.
            let equal = &self.states[place];
            let fails =
                async |earlier: usize| self.fails(&self.state(equal[earlier]), objection.0).await;
            let first = equal[least(equal.partition_point(|it| *it < crash), fails).await?];
            self.verdicts.borrow_mut().insert(place, (first.0, false));
            (found, before) = (Some((self.state(first), self.state(crash), objection)), first.0);
        }
        (report.checked, report.checking) = (self.verdicts.borrow().len(), self.began.elapsed());
        let Some((first, confirmed, objection)) = found else { return Ok(report) };

        narrator.say("a state fails; shrinking it");
        let deadline = Instant::now() + SHRINK;
        let fails = async |lost: &[usize]| {
            self.fails(&first.losing(lost.iter().copied()), objection.0).await
        };
        let smallest = first.losing(fewest(first.lost(), deadline, fails).await?);
        let in_time = Instant::now() < deadline;
        let again = if smallest == confirmed {
            Some(objection.clone())
        } else {
            self.in_fresh_fork(&smallest).await?
        };
        let is_shrunk = in_time && again.is_some();
        let (state, objection) = again.map_or((confirmed, objection), |again| (smallest, again));
        self.checkers.recorded.keep(&state).await?;
        let finding = CrashFinding::of(self.checkers, &state, objection, is_shrunk).await?;
        report.finding = Some(finding);
        let verdicts: Vec<_> = self.verdicts.take().into_values().collect();
        match page::write(&report, self.events, &state, &verdicts) {
            Ok(path) => report.page = Some(path),
            Err(e) => {
                narrator.say(&format!("cannot write the page of the finding: {}", e.report()));
            }
        }
        Ok(report)
    }

    /// Checks the states before that point that have no verdict, side by side, until one fails or the budget ends.
    async fn sweep(&self, before: usize) -> Result<Option<Suspect>> {
        let open = self.states.iter().enumerate().take(self.test.states_max).filter_map(
            |(place, equal)| {
                let last = *equal.iter().rfind(|crash| crash.0 < before)?;
                (!self.verdicts.borrow().contains_key(&place)).then_some((place, last))
            },
        );
        let (queue, suspects) =
            (watch::Sender::new(open.collect::<VecDeque<_>>()), RefCell::new(Vec::new()));
        let worker = async |_| loop {
            // A fork that waits for memory has no state, so the others can finish without it.
            let mut left = queue.subscribe();
            let checker = tokio::select! {
                biased;
                _ = left.wait_for(VecDeque::is_empty) => return Ok::<_, Error>(()),
                checker = self.checkers.any() => checker?,
            };
            let mut next = None;
            queue.send_modify(|queue| {
                if self.began.elapsed() < self.test.time_max {
                    next = queue.pop_front();
                } else {
                    queue.clear();
                }
            });
            let Some((place, crash)) = next else {
                self.checkers.give_back(checker);
                continue;
            };
            let in_fresh_fork = checker.is_fresh;
            if let Some(objection) =
                self.checkers.judge(checker, &self.state(crash), usize::MAX).await?
            {
                suspects.borrow_mut().push(Suspect { place, crash, objection, in_fresh_fork });
                queue.send_modify(VecDeque::clear);
            } else {
                let mut verdicts = self.verdicts.borrow_mut();
                verdicts.insert(place, (crash.0, true));
                self.test.narrator.count(&format!(
                    "checked {} of {} states",
                    verdicts.len(),
                    self.states.len()
                ));
            }
        };
        try_join_all((0..self.test.forks).map(&worker)).await?;
        Ok(suspects.take().into_iter().min_by_key(|suspect| suspect.place))
    }
}

/// The least number that fails, by bisection. `failing` does.
pub(super) async fn least(
    mut failing: usize,
    fails: impl AsyncFn(usize) -> Result<bool>,
) -> Result<usize> {
    let mut low = 0;
    while low < failing {
        let middle = low.midpoint(failing);
        if fails(middle).await? {
            failing = middle;
        } else {
            low = middle + 1;
        }
    }
    Ok(failing)
}

/// Takes ever smaller runs out of a failing list, until it passes without any one item (delta debugging).
async fn fewest(
    mut items: Vec<usize>,
    deadline: Instant,
    fails: impl AsyncFn(&[usize]) -> Result<bool>,
) -> Result<Vec<usize>> {
    let mut run = items.len();
    loop {
        let (mut at, had) = (0, items.len());
        while at < items.len() && Instant::now() < deadline {
            let rest = [&items[..at], &items[items.len().min(at + run)..]].concat();
            if fails(&rest).await? {
                items = rest;
            } else {
                at += run;
            }
        }
        if run <= 1 && items.len() == had {
            return Ok(items);
        }
        run = run.min(items.len()).div_ceil(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn just_the_blocks_that_matter_stay_lost() {
        for needed in [vec![], vec![0], vec![3, 4, 998]] {
            let tries = std::cell::Cell::new(0);
            let fails = async |lost: &[usize]| {
                tries.update(|n| n + 1);
                Ok(needed.iter().all(|it| lost.contains(it)))
            };
            assert_eq!(
                fewest((0..1000).collect(), Instant::now() + SHRINK, fails).await.unwrap(),
                needed
            );
            assert!(tries.get() < 60, "{tries:?}");
        }
        assert_eq!(fewest(vec![1, 2], Instant::now(), async |_| Ok(true)).await.unwrap(), [1, 2]);
    }

    #[tokio::test]
    async fn the_first_failure_is_found() {
        for first in 0..=9 {
            assert_eq!(least(9, async |number| Ok(number >= first)).await.unwrap(), first);
        }
    }
}
