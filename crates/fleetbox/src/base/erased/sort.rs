//! Stable sorts that compile quickly.
//!
//! The standard library's sort is compiled again for every element type and closure. The methods here all share one
//! copy, which sorts a list of indices through a `dyn` comparison. The elements are then swapped into that order.

use std::cmp::Ordering;

/// Like the slice methods `sort_by` and `sort_by_key`.
pub(crate) trait Sort<T> {
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }
}

impl<T> Sort<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        // `sources[index]` is the current position of the element that belongs at `index`.
        let sources = sorted_indices(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }
}

fn sorted_indices(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<usize> = (0..count).collect();
    indices.sort_by(|a, b| compare(*a, *b));
    indices
}

/// Moves the element at `sources[index]` to `index`, for every index, using only swaps.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    // A permutation consists of cycles. Each swap puts the right element at `index`, and carries the element that was
    // at `start` one step along the cycle, until it reaches the position that wants it.
    for start in 0..sources.len() {
        let mut index = start;
        loop {
            // Mark this position as done by making it its own source. A later `start` in the same cycle then stops at
            // once.
            let source = std::mem::replace(&mut sources[index], index);
            if source == start {
                break;
            }
            swap(index, source);
            index = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_is_that_of_a_stable_sort() {
        for count in 0..200_usize {
            let keys = (0..count).map(|index| (index * index * 31 + count) % 101);
            let mut ours: Vec<_> = keys.enumerate().collect();
            let mut expected = ours.clone();
            ours.order_by_key(|(_, key)| key % 16);
            expected.sort_by_key(|(_, key)| key % 16);
            assert_eq!(ours, expected);
        }
    }
}
