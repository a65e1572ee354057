//! Names a change, its author and what is live, for problems and notifications.

use optimus_common::WorkloadKey;
use optimus_common::commit::CommitInfo;
use optimus_common::model::alerts::AlertedChange;
use optimus_common::model::hazard::{Hazard, HazardName};

use super::{Change, ChangeKind, MemberOutcome};
use crate::state::audit::truncate_utf8;
use crate::state::{EnvironmentKey, PipelineRun, State};

/// A commit message or an author is cut to this many bytes, so that a title keeps its end.
const QUOTE_MAX: usize = 50;

fn quote(text: &str) -> String {
    let mut short = text.replace(char::is_control, " ");
    if short.len() > QUOTE_MAX {
        truncate_utf8(&mut short, QUOTE_MAX - 3);
        short.push_str("...");
    }
    short
}

fn commit_label(commit: &CommitInfo) -> String {
    format!("{} \"{}\"", commit.label(), quote(&commit.message))
}

impl Change {
    /// Returns the commit, if the change put it in place. An edit or a restart only keeps it.
    pub fn delivered_commit(&self) -> Option<&CommitInfo> {
        let delivers = matches!(
            self.kind,
            ChangeKind::Deploy | ChangeKind::Retry | ChangeKind::Rollback
        );
        self.commit.as_deref().filter(|_| delivers)
    }

    /// Returns the author of a pushed commit, and otherwise the requester.
    pub fn author(&self) -> Option<&str> {
        let by = self.by.as_deref()?;
        match self.delivered_commit() {
            Some(commit) if self.kind == ChangeKind::Deploy && by.starts_with("pipeline:") => {
                Some(&commit.author)
            }
            _ => Some(by.strip_prefix("user ").unwrap_or(by)),
        }
    }

    /// Returns a noun phrase such as `7a63ff4 "Add search" by Ben`.
    pub fn label(&self) -> String {
        let what = match (self.kind, self.delivered_commit()) {
            (ChangeKind::Rollback, Some(commit)) => {
                format!("the rollback to {}", commit_label(commit))
            }
            (_, Some(commit)) => commit_label(commit),
            (ChangeKind::Deploy, _) => "the deploy".to_owned(),
            (ChangeKind::Edit, _) => "the change of settings".to_owned(),
            (ChangeKind::Rotate, _) => "the secret rotation".to_owned(),
            (ChangeKind::Rollback, _) => "the rollback".to_owned(),
            (ChangeKind::Retry, _) => "the retry".to_owned(),
            (ChangeKind::Restart, _) => "the restart".to_owned(),
            (ChangeKind::Scale, _) => "the scale".to_owned(),
        };
        match self.author() {
            Some(author) => format!("{what} by {}", quote(author)),
            None => what,
        }
    }
}

impl State {
    /// Says that a change has failed in a workload, and what is live. A job is never live, so a service stands in for it.
    pub fn describe_failure(&self, failed: &WorkloadKey, number: u64) -> Option<String> {
        let is_job = |key: &WorkloadKey| self.job(key).is_some();
        let mut others = self
            .members(&EnvironmentKey::for_workload(failed), number)
            .map(|(key, _)| key);
        let service = others.find(|key| is_job(failed) && !is_job(key));
        let key = service.as_ref().unwrap_or(failed);
        let (workload, member) = (self.workload(key)?, self.member(key, number)?);
        let has_change = |release: u64| self.are_equivalent(key, release, member.after);
        let name = &key.workload;
        let now = match workload.stable.and_then(|stable| self.release(key, stable)) {
            Some(live) if !workload.stopped => {
                let is_left_in_place =
                    member.outcome == MemberOutcome::Failed && has_change(workload.release);
                match &live.commit {
                    _ if is_left_in_place || has_change(live.number) => {
                        format!("{name} has not been rolled back")
                    }
                    Some(commit) => format!("{} is live", commit_label(commit)),
                    None => format!("{name} runs release {}", live.number),
                }
            }
            _ => format!("{name} is not live"),
        };
        Some(format!(
            "{} failed, and {now}",
            self.change(key, number)?.label()
        ))
    }
}

impl PipelineRun {
    /// Describes a run that is held, or that failed although none of its workloads did.
    pub fn alerted_failure(&self, has_deployed: bool) -> Option<AlertedChange> {
        let commit = self.commit.as_ref()?;
        let (what, author) = (commit_label(commit), quote(&commit.author));
        let outcome = match self.hazards() {
            [] if has_deployed => "failed".to_owned(),
            [] => "failed, and nothing was deployed".to_owned(),
            hazards => format!("is held for {}", HazardName::join(&Hazard::names(hazards))),
        };
        Some(AlertedChange {
            id: format!("{}#{}", self.project, self.number),
            title: format!("{}: {what} by {author} {outcome}", self.project),
        })
    }
}

impl EnvironmentKey {
    pub fn alerted_change(&self, number: u64, text: &str) -> AlertedChange {
        AlertedChange {
            id: format!("{}/{}#{number}", self.project, self.environment),
            title: format!("{}/{}: {text}", self.project, self.environment),
        }
    }
}
