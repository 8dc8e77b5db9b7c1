//! Loads memory into the CPU cache before it is needed.
//!
//! Each caller states its gain, measured alone: the time that `Store::apply` takes for batches of 64 random writes of
//! 256 bytes, in a store of 2 million keys. Prefetching that gains less than 5% is not worth its code.

use std::hint::black_box;

const CACHE_LINE_BYTES: usize = 64;

/// Loads `items` into the CPU cache by reading one item from each cache line.
pub(crate) fn prefetch<T: Copy>(items: &[T]) {
    for item in items.iter().step_by(CACHE_LINE_BYTES / size_of::<T>()) {
        black_box(*item);
    }
    // The loop above can miss the last cache line if the slice is not aligned, so read the last item too.
    black_box(items.last().copied());
}
