//! Reports that the cluster's state does not reach its bucket.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_core::state::{BucketMode, State};

use super::codes;

pub(super) fn problem(state: &State) -> Option<Problem> {
    let bucket = state.bucket.as_ref()?;
    let name = BackupDestination::short(&bucket.settings.to);
    let (code, summary, next_step) = match (bucket.mode, &bucket.error) {
        (BucketMode::Superseded, _) => (
            codes::BUCKET_NOT_OWNED,
            format!(
                "another cluster has taken over {name}, so this one makes no backups and changes no DNS records"
            ),
            "shut this cluster down, or give it another bucket with `optimus backup setup`",
        ),
        (BucketMode::Restoring { .. }, _) => (
            codes::BUCKET_NOT_OWNED,
            format!("the restore from {name} has not finished, so no application starts"),
            "run `optimus setup --restore BUCKET` again",
        ),
        (BucketMode::Testing, _) => (
            codes::BUCKET_NOT_OWNED,
            format!("this cluster is a test restore from {name}, so no application starts"),
            "optimus teardown --purge",
        ),
        (BucketMode::Active, Some(error)) => (
            codes::BUCKET_FAILING,
            format!("the cluster's state cannot be uploaded: {error}"),
            "fix the cause, or replace the credentials with `optimus backup setup`",
        ),
        (BucketMode::Active, None) if state.bucket_lacks_recovery_key() => (
            codes::BUCKET_KEY_OUTDATED,
            format!("the cluster's state in {name} still needs the previous recovery key"),
            "optimus backup setup",
        ),
        (BucketMode::Active, None) => return None,
    };
    let severity = ProblemSeverity::Warning;
    Some(Problem::new(code, severity, summary, next_step.to_owned()))
}
