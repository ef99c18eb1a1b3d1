//! Applies one link fault to a frame: drops, corrupts, duplicates or delays it, or holds it back for reordering.
//!
//! The caller supplies the time. Each random choice depends only on the seed, the direction and the frame's number, so
//! a seed is repeatable, and traffic in one direction does not affect the other.

use std::time::Duration;

use super::frame::{FrameDirection, Peer};
use crate::base::{splitmix, timeouts};
use crate::model::address::Mac;
use crate::model::impairment::{Direction, Impairment};

/// The longest backlog on a bandwidth-limited link. Further frames are dropped, as by a router with a full queue.
const LINK_BACKLOG_MAX: Duration = Duration::from_millis(200);
const ETHERNET_BYTES: usize = 14;

/// One link fault, at one end of the link.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LinkStageConfig {
    /// Frames pass through the stages in order of id. Must be greater than 0.
    pub id: u64,
    /// If set, the stage only applies to frames that this member sends to the guest. Otherwise it applies to all of the
    /// guest's traffic, except with the host.
    pub from: Option<Mac>,
    pub impairment: Impairment,
    pub seed: u64,
}

impl LinkStageConfig {
    pub(super) fn applies(&self, direction: FrameDirection, peer: Peer) -> bool {
        match (self.from, peer) {
            // The test must keep its access to the guest, and a fault between two members spares outside traffic.
            (_, Peer::Host) | (Some(_), Peer::World) => false,
            (None, _) => match self.impairment.direction {
                None => true,
                Some(Direction::Out) => direction == FrameDirection::FromGuest,
                Some(Direction::In) => direction == FrameDirection::ToGuest,
            },
            // A fault between two members acts at the receiver, where both ends are known even for a broadcast.
            (Some(from), Peer::Member(mac)) => direction == FrameDirection::ToGuest && mac == from,
        }
    }
}

/// When a copy of a frame leaves the stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Departure {
    pub at: Duration,
    /// Whether the copy waits to be overtaken by the next frame.
    pub held: bool,
}

/// A stage with its state.
#[derive(Debug)]
pub(super) struct LinkStage {
    pub config: LinkStageConfig,
    directions: [DirectionState; 2],
}

#[derive(Debug, Default)]
struct DirectionState {
    /// How many frames have entered the stage, including dropped ones.
    frames: u64,
    /// When a bandwidth-limited link finishes transmitting its backlog.
    busy_until: Duration,
    /// The departure time of the latest frame that was not held back.
    last_departure: Duration,
}

/// Each kind of choice has its own random sequence. The discriminants feed into it, so they must not change.
#[derive(Clone, Copy)]
enum RandomStream {
    Loss = 1,
    Duplicate = 2,
    Jitter = 3,
    Reorder = 4,
    Corrupt = 5,
    /// Which bit to flip in a corrupted frame.
    Bit = 6,
}

impl LinkStage {
    pub(super) fn new(config: LinkStageConfig) -> Self {
        Self { config, directions: Default::default() }
    }

    /// Processes a frame that arrives at `now`, possibly corrupting it in place. Returns a departure for each copy:
    /// none if the frame is lost, and two if it is duplicated.
    pub(super) fn process(
        &mut self,
        direction: FrameDirection,
        frame: &mut [u8],
        now: Duration,
    ) -> [Option<Departure>; 2] {
        let bytes = frame.len();
        let config = &self.config;
        let state = &mut self.directions[direction as usize];
        // Every frame takes a number, even one that is dropped below. Otherwise the next frame would repeat its
        // choices.
        let number = state.frames;
        state.frames += 1;
        let random = |choice| random_unit(config.seed, direction, number, choice);
        let packet_bytes = bytes.saturating_sub(ETHERNET_BYTES);
        let is_too_large = config.impairment.mtu.is_some_and(|mtu| packet_bytes > mtu as usize);
        if is_too_large || random(RandomStream::Loss) < config.impairment.loss {
            return [None, None];
        }
        if random(RandomStream::Corrupt) < config.impairment.corrupt {
            // Leave the Ethernet header intact, so that the frame still reaches its destination.
            #[expect(clippy::cast_precision_loss, reason = "a frame has far fewer bits")]
            #[expect(
                clippy::cast_sign_loss,
                clippy::cast_possible_truncation,
                reason = "it is an index"
            )]
            let bit = (random(RandomStream::Bit) * (packet_bytes * 8) as f64) as usize;
            if let Some(byte) = frame.get_mut(ETHERNET_BYTES + bit / 8) {
                *byte ^= 1 << (bit % 8);
            }
        }
        let held = random(RandomStream::Reorder) < config.impairment.reorder;
        let jitter_factor = 2.0 * random(RandomStream::Jitter) - 1.0;
        let first = schedule(&config.impairment, state, bytes, now, jitter_factor, held);
        // A duplicate is scheduled separately, because it takes bandwidth too, and may not fit in the backlog.
        if first.is_some() && random(RandomStream::Duplicate) < config.impairment.duplicate {
            return [first, schedule(&config.impairment, state, bytes, now, jitter_factor, held)];
        }
        [first, None]
    }
}

/// Computes when one copy of a frame departs, or returns `None` if the link's backlog is full. `jitter_factor` is
/// between -1 and 1.
fn schedule(
    impairment: &Impairment,
    state: &mut DirectionState,
    bytes: usize,
    now: Duration,
    jitter_factor: f64,
    held: bool,
) -> Option<Departure> {
    let mut at = now;
    if let Some(kbit_per_s) = impairment.bandwidth_kbit_per_s {
        // The link transmits one frame at a time. Latency is added afterwards, and does not occupy the link.
        let start = state.busy_until.max(now);
        if start.saturating_sub(now) > LINK_BACKLOG_MAX {
            return None;
        }
        let bits = 8 * u128::from(u64::try_from(bytes).unwrap_or(u64::MAX));
        let nanoseconds = bits * 1_000_000 / u128::from(kbit_per_s.max(1));
        let transmit_time = Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX));
        state.busy_until = start.saturating_add(transmit_time);
        at = state.busy_until;
    }
    let jitter = impairment.jitter.mul_f64(jitter_factor.abs());
    let delay = if jitter_factor < 0.0 {
        impairment.latency.saturating_sub(jitter)
    } else {
        impairment.latency + jitter
    };
    // Jitter never lets a frame overtake an earlier one, because reordering is a separate fault.
    at = at.saturating_add(delay).max(state.last_departure);
    if held {
        // Leave `last_departure` alone, so that the next frame can overtake this one. The queue then releases it early,
        // and this deadline only matters if no frame follows.
        return Some(Departure { at: at.saturating_add(timeouts::LINK_OVERTAKEN_WITHIN), held });
    }
    state.last_departure = at;
    Some(Departure { at, held })
}

/// Returns a pseudorandom number in `0.0..1.0` that depends only on the arguments. The algorithm must never change,
/// because recorded seeds are replayed.
fn random_unit(seed: u64, direction: FrameDirection, number: u64, choice: RandomStream) -> f64 {
    let stream = (direction as u64) << 8 | choice as u64;
    let mixed = splitmix::after(splitmix::after(seed, stream), number);
    #[expect(clippy::cast_precision_loss, reason = "53 bits are what a double has")]
    let unit = (mixed >> 11) as f64 / (1u64 << 53) as f64;
    unit
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stage(impairment: Impairment) -> LinkStage {
        LinkStage::new(LinkStageConfig { id: 1, from: None, impairment, seed: 7 })
    }

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn dice_are_even_and_never_change() {
        let count = 10_000;
        let sum: f64 = (0..count)
            .map(|n| random_unit(1, FrameDirection::ToGuest, n, RandomStream::Loss))
            .sum();
        assert!((sum / 10_000.0 - 0.5).abs() < 0.01, "{sum}");
        // The value is pinned, because a seed must always give the same results.
        assert_eq!(
            random_unit(42, FrameDirection::FromGuest, 0, RandomStream::Loss).to_bits(),
            0x3fef_9323_7943_4354
        );
    }

    #[test]
    fn loss_is_as_asked_and_repeats_with_the_seed() {
        let lost = |seed| -> Vec<u64> {
            let mut stage = stage(Impairment { loss: 0.1, ..Impairment::default() });
            stage.config.seed = seed;
            (0..5000)
                .filter(|_| {
                    stage.process(FrameDirection::ToGuest, &mut [0; 100], ms(0)) == [None, None]
                })
                .collect()
        };
        let first = lost(1);
        assert!((425..=575).contains(&first.len()), "{}", first.len());
        assert_eq!(first, lost(1));
        assert_ne!(first, lost(2));
    }

    #[test]
    fn one_way_does_not_change_the_other() {
        let config = Impairment { loss: 0.5, ..Impairment::default() };
        let mut quiet = stage(config);
        let mut busy = stage(config);
        for _ in 0..100 {
            busy.process(FrameDirection::FromGuest, &mut [0; 100], ms(0));
            let process = |stage: &mut LinkStage| {
                stage.process(FrameDirection::ToGuest, &mut [0; 100], ms(0))
            };
            assert_eq!(process(&mut quiet), process(&mut busy));
        }
    }

    #[test]
    fn jitter_stays_within_bounds_and_overtakes_nothing() {
        let mut stage =
            stage(Impairment { latency: ms(50), jitter: ms(10), ..Impairment::default() });
        let mut last_departure = Duration::ZERO;
        let mut seen = Vec::new();
        for n in 0..1000 {
            let now = ms(30 * n);
            let [Some(departure), None] =
                stage.process(FrameDirection::ToGuest, &mut [0; 100], now)
            else {
                panic!()
            };
            assert!(
                departure.at >= last_departure
                    && departure.at >= now + ms(40)
                    && departure.at <= now + ms(60)
            );
            last_departure = departure.at;
            seen.push(departure.at.saturating_sub(now));
        }
        let least = seen.iter().min().unwrap();
        let most = seen.iter().max().unwrap();
        assert!(*least < ms(42) && *most > ms(58), "{least:?} {most:?}");
    }

    #[test]
    fn a_slow_link_spaces_frames_and_its_queue_is_finite() {
        let mut stage =
            stage(Impairment { bandwidth_kbit_per_s: Some(10_000), ..Impairment::default() });
        let departures: Vec<_> = (0..500)
            .filter_map(|_| stage.process(FrameDirection::ToGuest, &mut [0; 1250], ms(0))[0])
            .map(|departure| departure.at)
            .collect();
        // Each frame takes a millisecond; the queue holds 200 of them, and one is on the wire.
        assert_eq!(departures.len(), 201);
        assert_eq!(departures[0], ms(1));
        assert_eq!(departures[200], ms(201));
    }

    #[test]
    fn a_wrong_bit_is_in_the_packet_and_the_rest_arrives_as_it_was() {
        let mut stage = stage(Impairment { corrupt: 0.5, ..Impairment::default() });
        let mut wrong = 0;
        for _ in 0..1000 {
            let mut frame = [0; 100];
            assert!(stage.process(FrameDirection::ToGuest, &mut frame, ms(0))[0].is_some());
            assert_eq!(frame[..ETHERNET_BYTES], [0; ETHERNET_BYTES]);
            let bits: u32 = frame.iter().map(|byte: &u8| byte.count_ones()).sum();
            assert!(bits <= 1);
            wrong += bits;
        }
        assert!((400..=600).contains(&wrong), "{wrong}");
    }

    #[test]
    fn a_packet_above_the_mtu_is_lost_and_one_direction_is_left_alone() {
        let impairment = Impairment { mtu: Some(1400), ..Impairment::default() };
        let mut stage = stage(impairment);
        assert!(stage.process(FrameDirection::ToGuest, &mut [0; 1414], ms(0))[0].is_some());
        assert!(stage.process(FrameDirection::ToGuest, &mut [0; 1415], ms(0))[0].is_none());
        let applies = |impaired, direction| {
            let impairment = Impairment { direction: impaired, ..impairment };
            LinkStageConfig { id: 1, from: None, impairment, seed: 7 }
                .applies(direction, Peer::World)
        };
        assert!(applies(None, FrameDirection::ToGuest) && applies(None, FrameDirection::FromGuest));
        assert!(applies(Some(Direction::Out), FrameDirection::FromGuest));
        assert!(!applies(Some(Direction::Out), FrameDirection::ToGuest));
        assert!(!applies(Some(Direction::In), FrameDirection::FromGuest));
    }
}
