//! Owns how random numbers are drawn from a seed: `SplitMix64` (Steele, Lea, Flood 2014). The algorithm must never
//! change, because recorded seeds are replayed, and it must not know what a number decides.

/// The difference between one state and the next: 2⁶⁴ divided by the golden ratio.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The `n`-th number that follows the state, counted from 0.
pub(crate) fn after(state: u64, n: u64) -> u64 {
    let mut mixed = state.wrapping_add(n.wrapping_add(1).wrapping_mul(STEP));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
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
