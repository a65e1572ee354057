//! Reads what has become of a change's member: whether it caused a failure, and whether it is still in effect.

use optimus_common::spec::overrides::changed_fields;
use optimus_common::spec::{Kind, RunOn};
use optimus_common::{Reason, WorkloadKey};

use super::{ChangeKind, Member, MemberOutcome};
use crate::state::{JobRun, RunPhase, State};

impl State {
    /// Returns the failed run of a job's release that runs on deploy, unless another run of it has succeeded.
    pub fn failed_deploy_run<'s>(
        &'s self,
        key: &'s WorkloadKey,
        release: u64,
    ) -> Option<&'s JobRun> {
        let spec = &self.release(key, release)?.spec;
        let runs_on_deploy = spec.kind == Kind::Job && spec.job_runs().on == RunOn::Deploy;
        let run = (self.runs_of(key))
            .rfind(|run| run.release == release && run.phase == RunPhase::Failed)?;
        (runs_on_deploy && self.has_only_failed_runs(key, release)).then_some(run)
    }

    /// Returns whether a member failed on its own, and did not just follow another or a user's request.
    pub fn is_at_fault(&self, key: &WorkloadKey, member: &Member) -> bool {
        use MemberOutcome::{Failed, RolledBack, RollingBack};
        let is_rejected =
            (self.release_record(key, member.after)).is_some_and(|it| it.is_rejected());
        let has_own_reason = match &member.reason {
            Some(Reason::Aborted { .. }) => is_rejected,
            reason => reason.is_some(),
        };
        (matches!(member.outcome, Failed | RollingBack | RolledBack) && has_own_reason)
            || (member.kind == ChangeKind::Deploy
                && self.failed_deploy_run(key, member.after).is_some())
    }

    /// Returns whether a release has what a member changed: the code of a deploy, or the values of an edit or a rotation.
    pub fn is_in_effect(&self, key: &WorkloadKey, member: &Member, release: u64) -> bool {
        let has_values = || {
            let before = self.release(key, member.before?)?;
            let (after, now) = (
                self.release(key, member.after)?,
                self.release(key, release)?,
            );
            let since = changed_fields(&after.spec, &now.spec);
            let mut rotated =
                (after.secrets.iter()).filter(|(name, new)| before.secrets.get(*name) != Some(new));
            let mut edited = changed_fields(&before.spec, &after.spec).into_iter();
            Some(
                edited.all(|field| !since.contains(&field))
                    && rotated.all(|(name, new)| now.secrets.get(name) == Some(new)),
            )
        };
        match member.kind {
            ChangeKind::Deploy => self.unit_of(key, release) == Some(member.unit),
            ChangeKind::Edit | ChangeKind::Rotate if has_values() == Some(true) => true,
            _ => self.are_equivalent(key, member.after, release),
        }
    }
}
