//! Takes repeated samples and reduces them to medians.
//!
//! The compared sides run alternately, so that other load on the host affects all of them equally. A side is a closure
//! that gets the number of the run and returns one sample.

use std::process::Command;
use std::time::Duration;

use crate::failure::{Failure, Outcome};
use crate::process;

/// The result for fleetbox, and for its peer if there is one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Figures {
    pub ours: f64,
    pub peer: Option<f64>,
}

impl Figures {
    pub(super) fn pair(ours: f64, peer: f64) -> Self {
        Self { ours, peer: Some(peer) }
    }

    pub(super) fn without_peer(ours: f64) -> Self {
        Self { ours, peer: None }
    }
}

pub(super) fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

pub(super) fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64()
}

/// Runs a program that takes a sample itself and prints it.
pub(super) fn printed_number(command: &mut Command) -> Outcome<f64> {
    let printed = process::stdout(command)?;
    printed.trim().parse().map_err(Failure::context("cannot read a sample"))
}

/// Returns the median. For an even number of samples, that is the mean of the two in the middle.
fn median(samples: &mut [f64]) -> f64 {
    if samples.is_empty() {
        return f64::NAN;
    }
    samples.sort_by(f64::total_cmp);
    let middle = samples.len() / 2;
    if samples.len() % 2 == 1 {
        samples[middle]
    } else {
        f64::midpoint(samples[middle - 1], samples[middle])
    }
}

/// Runs two sides alternately, `runs` times each, and returns their medians.
pub(super) fn side_by_side(
    runs: usize,
    mut ours: impl FnMut(usize) -> Outcome<f64>,
    mut peer: impl FnMut(usize) -> Outcome<f64>,
) -> Outcome<Figures> {
    let mut our_samples = Vec::new();
    let mut peer_samples = Vec::new();
    for run in 0..runs {
        our_samples.push(ours(run)?);
        peer_samples.push(peer(run)?);
    }
    Ok(Figures::pair(median(&mut our_samples), median(&mut peer_samples)))
}

/// Runs several sides `runs` times each, and returns their medians. Each round begins with the next side, so that no
/// side always runs after the same other one.
pub(super) fn in_rotation<const N: usize>(
    runs: usize,
    sides: [&dyn Fn(usize) -> Outcome<f64>; N],
) -> Outcome<[f64; N]> {
    let mut samples: [Vec<f64>; N] = std::array::from_fn(|_| Vec::new());
    for run in 0..runs {
        for turn in 0..N {
            let side = (run + turn) % N;
            samples[side].push(sides[side](run)?);
        }
    }
    Ok(samples.map(|mut side_samples| median(&mut side_samples)))
}

/// Runs one side `runs` times, and returns its median.
pub(super) fn alone(runs: usize, side: impl FnMut(usize) -> Outcome<f64>) -> Outcome<f64> {
    let mut samples = (0..runs).map(side).collect::<Outcome<Vec<f64>>>()?;
    Ok(median(&mut samples))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_ignores_order_and_outliers() {
        assert!((median(&mut [9.0, 1.0, 1000.0]) - 9.0).abs() < 1e-9);
        assert!((median(&mut [4.0, 1.0, 2.0, 3.0]) - 2.5).abs() < 1e-9);
        assert!(median(&mut []).is_nan());
    }

    #[test]
    fn sides_take_turns() {
        let order = std::cell::RefCell::new(String::new());
        let side = |name: char| {
            let order = &order;
            move |_| {
                order.borrow_mut().push(name);
                Ok(1.0)
            }
        };
        side_by_side(3, side('a'), side('b')).unwrap();
        assert_eq!(order.take(), "ababab");
        in_rotation(3, [&side('a'), &side('b'), &side('c')]).unwrap();
        assert_eq!(order.take(), "abcbcacab");
    }
}
