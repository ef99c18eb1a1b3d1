//! Derives repeatable random numbers from a seed, with the `SplitMix64` generator (Steele, Lea, Flood 2014).
//!
//! The algorithm must never change, because recorded seeds are replayed. That is also why it is implemented here: a
//! crate's authors could change its sequence.

/// The amount by which the state advances for each number: 2⁶⁴ divided by the golden ratio.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the number at `index`, counted from 0, in the sequence that `seed` generates.
pub(crate) fn after(seed: u64, index: u64) -> u64 {
    // The state is only a counter, so any position can be computed without generating the numbers before it.
    let state = seed.wrapping_add(index.wrapping_add(1).wrapping_mul(STEP));

    // Scramble the state. The shifts and multipliers are part of the algorithm's definition.
    let mut mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first numbers of the reference implementation for this seed.
    #[test]
    fn the_numbers_are_those_of_splitmix64() {
        let numbers: Vec<u64> = (0..3).map(|n| after(1_234_567, n)).collect();
        assert_eq!(
            numbers,
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]
        );
    }
}
