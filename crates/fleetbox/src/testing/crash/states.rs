//! Owns the list of a recording's crash states. It must not check one.

use std::collections::HashMap;

use crate::base::splitmix;
use crate::model::crash::{CrashState, DiskEvent};

/// The ways to lose unflushed writes that need no seed. The drawn subsets follow.
const FLUSHED_ONLY: usize = 0;
pub(super) const EVERYTHING: usize = 1;

#[derive(Debug, Clone, Copy)]
pub(super) struct Subsets {
    pub count: usize,
    pub seed: u64,
    pub by_sector: bool,
}

/// A crash point, and the number of a way to lose writes there.
pub(super) type Crash = (usize, usize);

impl Subsets {
    /// The answer does not depend on the crash point, so that points without writes between them have equal states.
    fn keeps(&self, way: usize, event: usize, offset: u64) -> bool {
        if matches!(way, FLUSHED_ONLY | EVERYTHING) {
            return way == EVERYTHING;
        }
        // Subsets take turns: they tear writes or lose whole ones, and keep half, most or few.
        let place = if way.is_multiple_of(2) { offset } else { 0 };
        let drawn = [way as u64, event as u64, place].into_iter().fold(self.seed, splitmix::after);
        drawn % 8 < [1, 4, 7][way / 2 % 3]
    }

    pub(super) fn state(&self, events: &[DiskEvent], (point, way): Crash) -> CrashState {
        let whole = CrashState::whole(point, self.by_sector);
        let lost = whole
            .unflushed(events)
            .enumerate()
            .filter(|(_, (event, range))| !self.keeps(way, *event, range.start));
        whole.losing(lost.map(|(piece, _)| piece))
    }

    /// For each distinct state the crashes that leave it, one for each point. Both are in the order of time.
    pub(super) fn crashes(&self, events: &[DiskEvent]) -> Vec<Vec<Crash>> {
        // Each way has a hash of the set of pieces that it keeps.
        let mut hashes = vec![0; 2 + self.count];
        let (mut places, mut states) = (HashMap::new(), Vec::<Vec<Crash>>::new());
        for point in 0..=events.len() {
            for (way, hash) in hashes.iter().enumerate().filter(|_| is_point(events, point)) {
                let place = *places.entry(*hash).or_insert_with(|| {
                    states.push(Vec::new());
                    states.len() - 1
                });
                if states[place].last().is_none_or(|last| last.0 != point) {
                    states[place].push((point, way));
                }
            }
            let Some(event) = events.get(point) else { break };
            let (all, of) = (hashes[EVERYTHING], |offset| {
                splitmix::after(splitmix::after(0, point as u64), offset)
            });
            for (way, hash) in hashes.iter_mut().enumerate() {
                let kept = event
                    .pieces(self.by_sector)
                    .filter(|piece| self.keeps(way, point, piece.start));
                *hash = match event {
                    DiskEvent::Flush => all,
                    DiskEvent::Fua(..) => *hash ^ of(0),
                    _ => kept.fold(*hash, |hash, piece| hash ^ of(piece.start)),
                };
            }
        }
        states
    }
}

/// The power is cut during each flush, after each mark, and at the end.
pub(super) fn is_point(events: &[DiskEvent], point: usize) -> bool {
    events.get(point).is_none_or(DiskEvent::is_barrier)
        || events[..point].last().is_some_and(|last| last.mark().is_some())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::DiskEvent::{Discard, Flush, Fua, Mark, Write};
    use super::*;

    fn sectors(state: &CrashState, events: &[DiskEvent]) -> Vec<(usize, u64)> {
        state
            .kept(events)
            .into_iter()
            .flat_map(|(event, range)| range.step_by(512).map(move |at| (event, at / 512)))
            .collect()
    }

    #[test]
    fn a_flush_keeps_all_before_it_and_fua_only_its_own() {
        let events = [Write(0, 512), Flush, Write(512, 512), Fua(1024, 512), Mark("a".into())];
        let subsets = Subsets { count: 0, seed: 0, by_sector: false };
        let crashes = subsets.crashes(&events);
        assert_eq!(
            crashes,
            [vec![(1, 0)], vec![(1, 1), (3, 0)], vec![(3, 1)], vec![(5, 0)], vec![(5, 1)]]
        );
        let state = subsets.state(&events, (5, FLUSHED_ONLY));
        assert_eq!(
            (sectors(&state, &events), state.marks(&events)),
            (vec![(0, 0), (3, 2)], vec!["a".to_owned()])
        );
        assert!(subsets.state(&events, (3, EVERYTHING)).marks(&events).is_empty());
    }

    #[test]
    fn each_distinct_state_is_listed_once() {
        for seed in 0..50 {
            let event = |number: u64| {
                let [kind, at, length] =
                    [0, 1, 2].map(|part| splitmix::after(seed, number * 3 + part));
                let (at, length) = (at % 64 * 512, (1 + length % 20) as u32 * 512);
                match kind % 8 {
                    0 => Flush,
                    1 | 2 => Mark(String::new()),
                    3 => Fua(at, length),
                    4 => Discard(at, length),
                    _ => Write(at, length),
                }
            };
            let events: Vec<_> = (0..20).map(event).collect();
            let subsets = Subsets { count: 6, seed, by_sector: seed % 2 == 0 };
            let content = |crash| sectors(&subsets.state(&events, crash), &events);
            let points = (0..=events.len()).filter(|point| is_point(&events, *point));
            let mut all: BTreeSet<_> =
                points.flat_map(|point| (0..8).map(move |way| (point, way))).map(content).collect();
            for equal in subsets.crashes(&events) {
                assert!(equal.iter().all(|crash| content(*crash) == content(equal[0])));
                assert!(all.remove(&content(equal[0])), "twice, with seed {seed}");
            }
            assert!(all.is_empty(), "left out, with seed {seed}");
        }
    }

    #[test]
    fn one_block_is_torn_only_by_sector() {
        let states = |by_sector| {
            Subsets { count: 8, seed: 1, by_sector }.crashes(&[Write(4096, 4096)]).len()
        };
        assert!(states(false) == 2 && states(true) > 3);
    }
}
