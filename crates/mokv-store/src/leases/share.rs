//! Divides a limited resource, such as leases or watches, between users.

/// Returns whether a user who holds `own` of the `used` items may take another, out of `max`.
///
/// Anyone may use the first four fifths. The last fifth is kept for users who hold less than one hundredth.
pub fn is_within_share(own: usize, used: usize, max: usize) -> bool {
    used < max / 5 * 4 || own < max / 100
}
