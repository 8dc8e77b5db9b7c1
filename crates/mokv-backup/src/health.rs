//! Decides whether the backup is healthy. `mokv backup status` and `verify`, the metrics, `mokv doctor` and the console
//! all show this verdict. This module does no I/O.

use std::time::Duration;

use mokv_proto::inspect::BackupHealth;

/// Maximum time by which an upload may be late before the backup counts as failing.
const LATE_AFTER: Duration = Duration::from_secs(60);

/// The backup's health becomes unknown if the target has not responded for this long.
const OUTDATED_AFTER: Duration = Duration::from_secs(180);

/// The backup's health becomes unknown if no daily test restore has passed for this long.
const UNPROVEN_AFTER: Duration = Duration::from_secs(3 * 86_400);

/// What the leader knows about the backup.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Facts<'a> {
    /// The error of the last check or upload.
    pub(crate) error: Option<&'a str>,
    /// The defect that the last check found, unless a new snapshot has repaired it.
    pub(crate) defect: Option<&'a str>,
    /// Time since the last successful check or snapshot upload request. `None` before the first check.
    pub(crate) heard_ago: Option<Duration>,
    /// Whether this leader has stored everything that the cluster had when its term began.
    pub(crate) has_uploaded: bool,
    /// Age of the oldest change that is not in the backup.
    pub(crate) lag: Option<Duration>,
    /// Time since the last successful test restore, or since the backup began.
    pub(crate) unproven_for: Duration,
    pub(crate) upload_interval: Duration,
}

/// Returns the backup's health and, unless it is healthy, the reason.
pub(crate) fn judge(facts: Facts<'_>) -> (BackupHealth, String) {
    let Facts { error, defect, heard_ago, has_uploaded, lag, unproven_for, upload_interval } = facts;
    let failing = |reason: String| (BackupHealth::Failing, reason);
    let unknown = |reason: String| (BackupHealth::Unknown, reason);
    match (error, defect, heard_ago, lag) {
        (Some(error), Some(defect), ..) => failing(format!("{defect}, and uploading a snapshot fails: {error}")),
        (Some(error), None, ..) => failing(error.to_owned()),
        (None, Some(defect), ..) => failing(format!("{defect}. The leader is uploading a snapshot")),
        (.., Some(lag)) if lag > LATE_AFTER + upload_interval => {
            failing(format!("changes have been waiting for their upload for {} s", lag.as_secs()))
        }
        (_, _, None, _) => unknown("the leader is new and has not checked the backup yet".into()),
        (_, _, Some(ago), _) if ago > OUTDATED_AFTER => {
            unknown(format!("the backup location has not answered for {} s", ago.as_secs()))
        }
        _ if !has_uploaded => unknown("the leader is new and has not finished its first upload".into()),
        _ if unproven_for > UNPROVEN_AFTER => unknown(format!(
            "no test restore has succeeded for {} days: run `mokv backup verify`",
            unproven_for.as_secs() / 86_400
        )),
        _ => (BackupHealth::Healthy, String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_needs_a_recent_check_an_upload_and_no_defect() {
        let seconds = |count| Some(Duration::from_secs(count));
        let fine = Facts { heard_ago: seconds(59), has_uploaded: true, ..Facts::default() };
        let hourly = Facts { upload_interval: Duration::from_secs(3600), ..fine };
        for (facts, expected) in [
            (fine, BackupHealth::Healthy),
            (Facts { lag: seconds(30), ..fine }, BackupHealth::Healthy),
            (Facts { lag: seconds(3000), ..hourly }, BackupHealth::Healthy),
            (Facts::default(), BackupHealth::Unknown),
            (Facts { has_uploaded: false, ..fine }, BackupHealth::Unknown),
            (Facts { heard_ago: seconds(600), ..fine }, BackupHealth::Unknown),
            (Facts { unproven_for: 2 * UNPROVEN_AFTER, ..fine }, BackupHealth::Unknown),
            (Facts { lag: seconds(61), ..Facts::default() }, BackupHealth::Failing),
            (Facts { error: Some("access denied"), ..fine }, BackupHealth::Failing),
            (Facts { defect: Some("a gap"), ..fine }, BackupHealth::Failing),
        ] {
            let (health, reason) = judge(facts);
            assert_eq!((health, reason.is_empty()), (expected, expected == BackupHealth::Healthy), "{facts:?}");
        }
    }
}
