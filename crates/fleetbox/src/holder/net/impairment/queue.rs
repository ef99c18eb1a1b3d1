//! Holds the frames in flight on an impaired link, ordered by departure time.
//!
//! Each fault on the link is a stage. A frame is queued once for every stage that applies to it, so their delays add
//! up. The queue never reads a clock: the caller passes the time as a `Duration` since a fixed origin.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::frame::{FrameDirection, Peer, peer};
use super::stage::{LinkStage, LinkStageConfig};
use crate::base::erased::sort::Sort;

/// The memory limit of one queue. Frames that would exceed it are dropped.
const BYTES_MAX: usize = 32 * 1024 * 1024;
/// Added to each frame's size, so that the limit also bounds a flood of tiny frames.
const FRAME_OVERHEAD_BYTES: usize = 256;

/// A frame's position in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Duration,
    /// Keeps frames that are due at the same time in insertion order.
    sequence: u64,
}

#[derive(Debug)]
pub(crate) struct DelayQueue {
    /// The stages, sorted by id.
    stages: Vec<LinkStage>,
    frames: BTreeMap<Due, Frame>,
    /// The keys of the frames that are held back until a later frame overtakes them.
    held: BTreeSet<Due>,
    next_sequence: u64,
    /// The total [`cost`] of all queued frames.
    bytes: usize,
}

#[derive(Debug, Clone)]
struct Frame {
    direction: FrameDirection,
    peer: Peer,
    bytes: Vec<u8>,
    /// The id of the last stage that processed the frame, or 0. Unlike an index, it stays valid when the stages change.
    stage: u64,
}

impl DelayQueue {
    pub(crate) fn new(configs: Vec<LinkStageConfig>) -> Self {
        let mut queue = Self {
            stages: Vec::new(),
            frames: BTreeMap::new(),
            held: BTreeSet::new(),
            next_sequence: 0,
            bytes: 0,
        };
        queue.set(configs);
        queue
    }

    /// Replaces the stages. An unchanged stage keeps its backlog and its place in the random sequence. A frame in
    /// flight still leaves its current stage at the scheduled time.
    pub(crate) fn set(&mut self, mut configs: Vec<LinkStageConfig>) {
        configs.order_by_key(|config| config.id);
        let mut old: HashMap<u64, LinkStage> =
            self.stages.drain(..).map(|stage| (stage.config.id, stage)).collect();
        self.stages = configs
            .into_iter()
            .map(|config| match old.remove(&config.id) {
                Some(stage) if stage.config == config => stage,
                _ => LinkStage::new(config),
            })
            .collect();
    }

    /// Offers a frame to the queue. Returns true if it was queued or dropped, and false if no stage applies to it, in
    /// which case the caller should deliver it immediately.
    pub(crate) fn offer(&mut self, now: Duration, direction: FrameDirection, bytes: &[u8]) -> bool {
        let peer = peer(bytes, direction);
        if !self.stages.iter().any(|stage| stage.config.applies(direction, peer)) {
            return false;
        }
        self.enter_next_stage(Frame { direction, peer, bytes: bytes.to_vec(), stage: 0 }, now);
        true
    }

    /// When the next frame leaves a stage.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.frames.keys().next().map(|due| due.at)
    }

    /// Advances the frames that are due by `now`, and returns the first one that has passed its last stage.
    pub(crate) fn leave(&mut self, now: Duration) -> Option<(FrameDirection, Vec<u8>)> {
        while self.next_due().is_some_and(|at| at <= now) {
            let (due, frame) = self.frames.pop_first()?;
            // A frame is still marked as held if nothing overtook it before its deadline.
            self.held.remove(&due);
            self.bytes -= cost(&frame.bytes);
            if self.next_stage(&frame).is_none() {
                return Some((frame.direction, frame.bytes));
            }
            // Use the scheduled time rather than `now`, so that a late wakeup does not add to the frame's delay.
            self.enter_next_stage(frame, due.at);
        }
        None
    }

    fn next_stage(&self, frame: &Frame) -> Option<usize> {
        self.stages.iter().position(|stage| {
            stage.config.id > frame.stage && stage.config.applies(frame.direction, frame.peer)
        })
    }

    /// Runs the frame through its next stage, which it reaches at time `at`, and queues the resulting copies.
    /// Copies that would exceed [`BYTES_MAX`] are dropped.
    fn enter_next_stage(&mut self, mut frame: Frame, at: Duration) {
        // With no stage left, the frame is due for delivery.
        let Some(stage) = self.next_stage(&frame) else {
            self.insert(frame, at);
            return;
        };
        let stage = &mut self.stages[stage];
        let id = stage.config.id;
        for departure in stage.process(frame.direction, &mut frame.bytes, at).into_iter().flatten()
        {
            // Check the limit at every stage, because each one can duplicate the frame again.
            if self.bytes + cost(&frame.bytes) > BYTES_MAX {
                return;
            }
            let due = self.insert(Frame { stage: id, ..frame.clone() }, departure.at);
            // To reorder frames, a stage holds one back until the next frame that is not held has overtaken it.
            if departure.held {
                self.held.insert(due);
            } else {
                self.release_held(id, frame.direction, departure.at);
            }
        }
    }

    /// Reschedules a stage's held frames to depart right behind the frame that overtakes them at time `at`. Reinserting
    /// them gives them higher sequence numbers than that frame.
    fn release_held(&mut self, stage: u64, direction: FrameDirection, at: Duration) {
        // Frames of other stages or of the opposite direction are not on this frame's path, so they stay held.
        let is_overtaken = |due: &Due| {
            self.frames
                .get(due)
                .is_some_and(|frame| (frame.stage, frame.direction) == (stage, direction))
        };
        let overtaken: Vec<Due> = self.held.iter().copied().filter(is_overtaken).collect();
        for due in overtaken {
            self.held.remove(&due);
            if let Some(frame) = self.frames.remove(&due) {
                self.bytes -= cost(&frame.bytes);
                self.insert(frame, at);
            }
        }
    }

    fn insert(&mut self, frame: Frame, at: Duration) -> Due {
        let due = Due { at, sequence: self.next_sequence };
        self.next_sequence += 1;
        self.bytes += cost(&frame.bytes);
        self.frames.insert(due, frame);
        due
    }
}

fn cost(frame: &[u8]) -> usize {
    frame.len() + FRAME_OVERHEAD_BYTES
}

/// Fuzzes a queue with two stages that come and go, and checks its ordering and memory accounting.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    use crate::model::impairment::Impairment;
    let Some((head, frames)) = data.split_first_chunk::<16>() else { return };
    let config = |id: u64, from, [latency, jitter, loss, duplicate, reorder, bits, ..]: [u8; 8]| {
        let [loss, duplicate, reorder] = [loss, duplicate, reorder].map(|n| f64::from(n) / 255.0);
        let latency = Duration::from_millis(latency.into());
        let jitter = Duration::from_millis(jitter.into());
        let bandwidth_kbit_per_s = (bits > 0).then(|| 1 << (bits % 30));
        let mtu = (bits > 128).then_some(u32::from(bits));
        let corrupt = loss;
        let impairment = Impairment {
            latency,
            jitter,
            loss,
            duplicate,
            reorder,
            corrupt,
            mtu,
            direction: None,
            bandwidth_kbit_per_s,
        };
        LinkStageConfig { id, from, impairment, seed: 1 }
    };
    let (halves, _) = head.as_chunks::<8>();
    let configs = vec![config(1, None, halves[0]), config(2, Some([6; 6]), halves[1])];
    let mut queue = DelayQueue::new(configs.clone());
    let mut now = Duration::ZERO;
    let mut rest = frames;
    let mut left = Duration::ZERO;
    while let Some(([length, delay, order], more)) = rest.split_first_chunk::<3>() {
        let (frame, more) = more.split_at(more.len().min(usize::from(*length)));
        now += Duration::from_millis((delay % 64).into());
        match order % 16 {
            0 => queue.set(Vec::new()),
            1 => queue.set(configs.clone()),
            _ => {}
        }
        let direction =
            if order & 16 == 0 { FrameDirection::FromGuest } else { FrameDirection::ToGuest };
        queue.offer(now, direction, frame);
        while queue.leave(now).is_some() {}
        let sum: usize = queue.frames.values().map(|frame| cost(&frame.bytes)).sum();
        assert_eq!(queue.bytes, sum);
        assert!(
            queue.bytes <= BYTES_MAX && queue.held.iter().all(|key| queue.frames.contains_key(key))
        );
        rest = more;
    }
    while let Some(at) = queue.next_due() {
        assert!(at >= left, "time goes on");
        left = at;
        queue.leave(at);
    }
    assert_eq!((queue.bytes, queue.frames.len(), queue.held.len()), (0, 0, 0));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::timeouts;
    use crate::model::address::{HOST_MAC, Mac};
    use crate::model::impairment::Impairment;

    const PEER: Mac = [6; 6];

    fn config(id: u64, impairment: Impairment) -> LinkStageConfig {
        LinkStageConfig { id, from: None, impairment, seed: 3 }
    }

    fn late(by: Duration) -> Impairment {
        Impairment { latency: by, ..Impairment::default() }
    }

    fn frame_from(from: Mac, number: u8) -> Vec<u8> {
        let mut frame = vec![0; 60];
        frame[6..12].copy_from_slice(&from);
        frame[59] = number;
        frame
    }

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// All frames that leave, each with the time at which it leaves.
    fn drain(queue: &mut DelayQueue) -> Vec<(Duration, u8)> {
        let mut left = Vec::new();
        while let Some(at) = queue.next_due() {
            if let Some((_, bytes)) = queue.leave(at) {
                left.push((at, bytes[59]));
            }
        }
        assert_eq!((queue.bytes, queue.frames.len()), (0, 0));
        left
    }

    #[test]
    fn delays_of_several_faults_add_up() {
        let mut queue = DelayQueue::new(vec![config(2, late(ms(20))), config(1, late(ms(30)))]);
        assert!(queue.offer(ms(5), FrameDirection::ToGuest, &frame_from(PEER, 1)));
        assert!(queue.leave(ms(54)).is_none());
        assert!(queue.leave(ms(55)).is_some());
    }

    #[test]
    fn the_hosts_frames_and_those_of_other_pairs_go_at_once() {
        let only = LinkStageConfig { from: Some(PEER), ..config(1, late(ms(10))) };
        let mut queue = DelayQueue::new(vec![only]);
        assert!(!queue.offer(ms(0), FrameDirection::ToGuest, &frame_from(HOST_MAC, 1)));
        assert!(!queue.offer(ms(0), FrameDirection::ToGuest, &frame_from([8; 6], 1)));
        assert!(queue.offer(ms(0), FrameDirection::ToGuest, &frame_from(PEER, 1)));
        assert!(!queue.offer(ms(0), FrameDirection::FromGuest, &frame_from(PEER, 1)));
    }

    #[test]
    fn a_fault_that_ends_delivers_what_is_under_way() {
        let mut queue = DelayQueue::new(vec![config(1, late(ms(30))), config(2, late(ms(500)))]);
        queue.offer(ms(0), FrameDirection::ToGuest, &frame_from(PEER, 1));
        queue.set(vec![]);
        assert_eq!(drain(&mut queue), [(ms(30), 1)]);
    }

    #[test]
    fn a_fault_that_stays_goes_on_with_its_dice() {
        let lossy = config(1, Impairment { loss: 0.5, ..Impairment::default() });
        let survivors = |disturb: bool| {
            let mut queue = DelayQueue::new(vec![lossy.clone()]);
            for n in 0..100 {
                if disturb && n == 50 {
                    queue.set(vec![lossy.clone(), config(2, Impairment::default())]);
                }
                queue.offer(ms(u64::from(n)), FrameDirection::ToGuest, &frame_from(PEER, n));
            }
            drain(&mut queue).into_iter().map(|(_, n)| n).collect::<Vec<_>>()
        };
        assert_eq!(survivors(false), survivors(true));
    }

    #[test]
    fn a_reordered_frame_is_overtaken_by_the_next_or_goes_late() {
        let reorder = config(1, Impairment { reorder: 0.3, ..late(ms(5)) });
        let mut queue = DelayQueue::new(vec![reorder]);
        for n in 0..100 {
            queue.offer(ms(u64::from(n)), FrameDirection::ToGuest, &frame_from(PEER, n));
        }
        let left = drain(&mut queue);
        assert_eq!(left.len(), 100);
        let overtaken = left.windows(2).filter(|pair| pair[0].1 > pair[1].1).count();
        assert!((10..=40).contains(&overtaken), "{overtaken}");
        assert!(
            left.iter()
                .all(|(at, n)| *at <= ms(u64::from(*n) + 5) + timeouts::LINK_OVERTAKEN_WITHIN)
        );
    }

    #[test]
    fn duplicates_are_there_twice() {
        let twice = config(1, Impairment { duplicate: 1.0, ..Impairment::default() });
        let mut queue = DelayQueue::new(vec![twice]);
        queue.offer(ms(0), FrameDirection::FromGuest, &frame_from(PEER, 1));
        assert_eq!(drain(&mut queue), [(ms(0), 1), (ms(0), 1)]);
    }

    #[test]
    fn a_flood_does_not_take_all_memory() {
        let mut queue = DelayQueue::new(vec![config(1, late(ms(3_600_000)))]);
        let frame = vec![0; 1_000_000];
        for _ in 0..100 {
            queue.offer(ms(0), FrameDirection::FromGuest, &frame);
        }
        assert!(queue.bytes <= BYTES_MAX);
    }

    #[test]
    fn doubling_a_flood_again_and_again_does_not_take_all_memory() {
        let twice = |id| config(id, Impairment { duplicate: 1.0, ..late(ms(1)) });
        let mut queue = DelayQueue::new((1..=5).map(twice).collect());
        let frame = vec![0; 1_000_000];
        for _ in 0..100 {
            queue.offer(ms(0), FrameDirection::FromGuest, &frame);
        }
        while let Some(at) = queue.next_due() {
            queue.leave(at);
            assert!(queue.bytes <= BYTES_MAX);
        }
    }

    #[test]
    fn frames_that_nothing_overtakes_leave_nothing_behind() {
        let mut queue =
            DelayQueue::new(vec![config(1, Impairment { reorder: 1.0, ..late(ms(1)) })]);
        for n in 0..100 {
            queue.offer(ms(u64::from(n)), FrameDirection::ToGuest, &frame_from(PEER, n));
        }
        assert_eq!(drain(&mut queue).len(), 100);
        assert!(queue.held.is_empty());
    }
}
