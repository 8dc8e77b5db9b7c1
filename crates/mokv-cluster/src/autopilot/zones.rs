//! Spreads the voters over the zones.

use std::ops::Range;

/// Swaps voters with learners until the voters are spread as evenly as possible over the zones.
///
/// `members` is sorted by preference, and `members[..seats.end]` are the voters. Only the voters in `seats` can be
/// demoted, and only learners that pass `is_fit` can be promoted. A member without a zone is never swapped.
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
