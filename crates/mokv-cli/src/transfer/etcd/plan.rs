//! Decides whether to write one key to the target cluster. A change that a client made at the target is never replaced.

use mokv_proto::etcd::mvccpb::KeyValue;

use super::ledger::Copied;

/// Revision limits for replacing target keys that the import did not write itself. A limit of 0 protects all such keys.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Allowance {
    /// A key that differs from the source is overwritten if its `mod_revision` is at most this.
    pub(super) overwrite_until: i64,
    /// A key that the source lacks is deleted if its `mod_revision` is at most this.
    pub(super) delete_until: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Both clusters have the same value and lease, or neither has the key.
    Agree,
    /// Copy the source's state. Contains the `mod_revision` that the key must still have at the target, or 0 if the key
    /// must be absent.
    Write(i64),
    /// Only the target has changed the key since it was copied.
    KeepChange,
    /// The key exists only at the target, and was never copied.
    KeepOther,
    /// Both clusters have changed the key. The target's state stays.
    Conflict,
}

/// Returns the step for a key, given its state at the source, at the target, and when it was last copied.
pub(super) fn step(
    source: Option<&KeyValue>,
    target: Option<&KeyValue>,
    copied: Option<Copied>,
    allowed: Allowance,
) -> Step {
    let revision = |pair: Option<&KeyValue>| pair.map_or(0, |pair| pair.mod_revision);
    if source.map(|pair| (&pair.value, pair.lease)) == target.map(|pair| (&pair.value, pair.lease)) {
        return Step::Agree;
    }
    let at_target = revision(target);
    match (copied, source) {
        (Some(copied), _) if copied.target_revision == at_target => Step::Write(at_target),
        (Some(copied), _) if copied.source_revision == revision(source) => Step::KeepChange,
        (Some(_), _) => Step::Conflict,
        (None, Some(_)) if at_target <= allowed.overwrite_until => Step::Write(at_target),
        (None, Some(_)) => Step::Conflict,
        (None, None) if at_target <= allowed.delete_until => Step::Write(at_target),
        (None, None) => Step::KeepOther,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_copy_s_own_writes_and_allowed_keys_are_replaced() {
        // A pair is written as its value and revision. The key was copied from revision 5 to revision 50.
        let copied = Some(Copied { source_revision: 5, target_revision: 50, lease: 0 });
        let (nothing, until_60) = (Allowance::default(), Allowance { overwrite_until: 60, delete_until: 60 });
        for (source, target, copied, allowed, expected) in [
            (Some(("a", 5)), None, None, nothing, Step::Write(0)),
            (Some(("b", 6)), Some(("a", 50)), copied, nothing, Step::Write(50)),
            (None, Some(("a", 50)), copied, nothing, Step::Write(50)),
            (Some(("b", 6)), Some(("b", 51)), copied, nothing, Step::Agree),
            (None, None, copied, nothing, Step::Agree),
            (Some(("a", 5)), Some(("b", 51)), copied, until_60, Step::KeepChange),
            (Some(("a", 5)), None, copied, until_60, Step::KeepChange),
            (Some(("c", 6)), Some(("b", 51)), copied, until_60, Step::Conflict),
            (Some(("c", 6)), None, copied, nothing, Step::Conflict),
            (None, Some(("b", 51)), copied, until_60, Step::Conflict),
            (Some(("a", 5)), Some(("b", 51)), None, nothing, Step::Conflict),
            (Some(("a", 5)), Some(("b", 60)), None, until_60, Step::Write(60)),
            (Some(("a", 5)), Some(("b", 61)), None, until_60, Step::Conflict),
            (None, Some(("b", 60)), None, until_60, Step::Write(60)),
            (None, Some(("b", 61)), None, until_60, Step::KeepOther),
        ] {
            let [at_source, at_target] = [source, target].map(|pair| {
                pair.map(|(value, mod_revision)| KeyValue { value: value.into(), mod_revision, ..KeyValue::default() })
            });
            let found = step(at_source.as_ref(), at_target.as_ref(), copied, allowed);
            assert_eq!(found, expected, "{source:?} {target:?} {copied:?} {allowed:?}");
        }
    }
}
