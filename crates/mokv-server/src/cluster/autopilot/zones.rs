//! Spreads the voters over the zones.

use std::ops::Range;

/// Swaps voters with other members until no swap makes the zones more even.
///
/// The members before `seats.end` vote, and those in `seats` may lose their vote, the last ones first. Of the other
/// members, those that are `is_fit` may get one, the first ones first. A member without a zone keeps its place.
pub(super) fn spread<T, Z: PartialEq>(
    members: &mut [T],
    seats: Range<usize>,
    zone: impl Fn(&T) -> Option<Z>,
    is_fit: impl Fn(&T) -> bool,
) {
    loop {
        let voters_beside = |at: usize| {
            let own = Some(zone(&members[at])?);
            Some((members[..seats.end].iter().filter(|voter| zone(voter) == own).count(), at))
        };
        let crowded = seats.clone().filter_map(voters_beside).max();
        let sparse = (seats.end..members.len()).filter(|at| is_fit(&members[*at])).filter_map(voters_beside).min();
        match crowded.zip(sparse) {
            Some(((most, voter), (fewest, other))) if most > fewest + 1 => members.swap(voter, other),
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swaps_only_where_it_evens_out_the_zones() {
        // Each letter is a member's zone. `-` has none, and a capital letter is not fit to vote.
        let cases = [
            ("aaabc", 1..3, "acbaa"),
            ("aabbc", 1..3, "acbba"),
            ("aabb", 1..3, "aabb"),
            ("aaB-", 1..2, "aaB-"),
            ("--ab", 1..3, "--ab"),
            ("aab", 2..2, "aab"),
        ];
        for (before, seats, after) in cases {
            let mut members: Vec<char> = before.chars().collect();
            spread(&mut members, seats, |zone| zone.is_alphabetic().then_some(*zone), |zone| !zone.is_uppercase());
            assert_eq!(String::from_iter(members), after, "{before}");
        }
    }
}
