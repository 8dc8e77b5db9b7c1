//! Loads memory into the CPU cache before it is needed.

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
