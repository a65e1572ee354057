//! Collects the evidence about failed deployments, and reports each failure once: what happened and what is live now,
//! the cause, and one next step. All evidence is requested for the release that failed, never for its workload.

use std::cmp::Reverse;
use std::time::Duration;

use optimus_api_types::diagnosis::Diagnosis;
use optimus_api_types::releases::Release;
use optimus_api_types::v1::{
    Allocation, Deployment, DeploymentPhase, LogRecord, ReasonView, Workload,
};
use optimus_common::reason::{Reason, code};
use optimus_common::spec::Kind;
use optimus_common::workload_text::WorkloadText;
use optimus_common::{Name, WorkloadKey};
use serde::de::DeserializeOwned;

use super::{Client, target};
use crate::ui::deploy_cause::{Evidence, Explanation, diagnosed_step, name_list, workload_list};
use crate::ui::error::{Exit, Failure, FollowUp};
use crate::ui::format::short_id;
use crate::ui::next_step::NextStep;
use crate::ui::output::Paint;
use crate::ui::progress::Progress;
use crate::ui::remote_text::{clean_line, escaped_line, plain_text, reason_text};

/// Number of log lines shown for a failing replica.
const LAST_LINES_MAX: usize = 20;
/// Timeout for each piece of evidence. It only adds to an error, so a failed request is ignored.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADLINE: &str = "cannot examine the failure";

/// A deployment that ended unsuccessfully, with its evidence.
pub struct FailedDeployment {
    deployment: Deployment,
    code: String,
    explanation: Explanation,
    /// A sentence about the release that runs now. Unset if that is unknown.
    live: Option<String>,
    /// Whether an earlier release has ready replicas.
    is_previous_live: bool,
    log: Vec<String>,
    more: String,
    /// The workloads that the deployment waits for.
    after: Vec<Name>,
}

impl FailedDeployment {
    /// Collects the evidence. Returns `None` if the deployment has not failed.
    pub async fn examine(client: &Client, progress: &Progress) -> Option<Self> {
        let phase = progress.deployment.phase;
        if phase == DeploymentPhase::Succeeded || phase.is_forward() {
            return None;
        }
        Some(Box::pin(Self::collect(client, progress)).await)
    }

    async fn collect(client: &Client, progress: &Progress) -> Self {
        let deployment = &progress.deployment;
        let Deployment { key, release, .. } = deployment;
        let spec = fetch_release(client, key, *release)
            .await
            .map(|found| found.spec);
        let current = fetch_replicas(client, key).await;
        let replica = failing_replica(progress, current.as_deref().unwrap_or_default());
        let is_release_command =
            replica.is_some_and(|found| Some(found.id) == deployment.release_step);
        let reason = reason_of(deployment, replica, is_release_command);
        let (log, more, diagnosis) = match reason.root_cause() {
            Reason::BuildFailed { last_lines, .. } => {
                let lines = last_lines.iter().filter(|_| !progress.shows_build_log);
                let build = deployment.build.map_or_else(|| key.to_string(), short_id);
                let log = lines.map(|line| log_line("", line)).collect();
                (log, format!("optimus builds {build}"), None)
            }
            Reason::RehearsalStopped { .. } => {
                let more = format!("optimus deployments show {}", short_id(deployment.id));
                (rehearsal_log(deployment), more, None)
            }
            Reason::NotBackedUp { workload } => {
                let (project, environment) = (&key.project, &key.environment);
                let more = format!("optimus backup ls {project}/{environment}/{workload}");
                (vec![], more, None)
            }
            root if exit_of(deployment) == Exit::Conflict
                || matches!(root, Reason::Aborted { .. }) =>
            {
                (vec![], format!("optimus deployments {key}"), None)
            }
            root if root.is_unschedulable() => (
                vec![],
                format!("optimus explain {}", root.code().code),
                None,
            ),
            root => {
                let log = match replica {
                    Some(replica) => log_of(client, replica).await,
                    None => vec![],
                };
                let more = match replica.filter(|_| !log.is_empty()) {
                    Some(_) if is_release_command => {
                        format!("optimus logs {key}-release --release {release}")
                    }
                    Some(_) => format!("optimus logs {key} --release {release}"),
                    None => format!("optimus explain {}", root.code().code),
                };
                (log, more, fetch_diagnosis(client, key, *release).await)
            }
        };
        let has_build_log =
            matches!(&reason, Reason::BuildFailed { last_lines, .. } if !last_lines.is_empty());
        let evidence = Evidence {
            key,
            reason: &reason,
            is_release_command,
            memory_request: spec.as_ref().map(|spec| spec.resources.memory_request),
            diagnosis: diagnosis.as_ref(),
            has_log: has_build_log || !log.is_empty(),
        };
        let previous = (current.iter().flatten())
            .filter(|replica| is_serving(replica) && replica.release != *release)
            .min_by_key(|replica| replica.created_at);
        let live = match (&current, previous) {
            _ if spec.as_ref().is_some_and(|spec| spec.kind == Kind::Job) => {
                describe_job(deployment)
            }
            (_, Some(previous)) => Some(describe_previous(client, deployment, previous).await),
            (Some(replicas), None) => Some(describe_own(deployment, replicas)),
            (None, None) => None,
        };
        // Scripts read the code of the deployment, whichever replica explains it.
        let code = deployment.reason.as_ref().map(|reason| reason.code.clone());
        FailedDeployment {
            deployment: deployment.clone(),
            code: code.unwrap_or_else(|| code::DEADLINE_EXCEEDED.code.to_owned()),
            explanation: evidence.explain(),
            live,
            is_previous_live: previous.is_some(),
            log,
            more,
            after: spec.map(|spec| spec.update.after).unwrap_or_default(),
        }
    }

    fn root_cause(&self) -> Option<&Reason> {
        (self.deployment.reason.as_ref()).map(|reason| reason.detail.root_cause())
    }

    fn is_beside(&self, key: &WorkloadKey) -> bool {
        let own = &self.deployment.key;
        (&own.project, &own.environment) == (&key.project, &key.environment)
    }

    /// Returns whether the deployment only ended because the workload `key` has failed.
    fn follows_from(&self, key: &WorkloadKey) -> bool {
        let is_linked = match self.root_cause() {
            Some(Reason::Aborted { .. } | Reason::Cancelled) => true,
            Some(Reason::WaitsFor { workload }) => workload == key.workload.as_str(),
            Some(Reason::Missing { .. }) => self.after.contains(&key.workload),
            _ => false,
        };
        is_linked && self.is_beside(key) && self.deployment.key != *key
    }

    /// Returns whether both have failed in the same way, as the processes of one build do.
    fn has_same_cause(&self, other: &Self) -> bool {
        let last_line = |failed: &Self| {
            let line = failed.log.last()?;
            Some(line.split_once('|')?.1.to_owned())
        };
        self.is_beside(&other.deployment.key)
            && (&self.code, &self.explanation.cause) == (&other.code, &other.explanation.cause)
            && last_line(self) == last_line(other)
    }
}

/// The deployments that have one cause, and those that ended because of them.
struct Group {
    causes: Vec<FailedDeployment>,
    effects: Vec<FailedDeployment>,
}

/// Returns one error for each distinct cause. `unhealthy` are the workloads whose failure the caller reports, such as
/// jobs. A deployment that only ended with one of them gets a quiet error, which has its exit code.
pub fn report(
    mut failed: Vec<FailedDeployment>,
    unhealthy: &[WorkloadKey],
    request_id: Option<&str>,
) -> Vec<Failure> {
    failed.sort_by(|a, b| a.deployment.key.cmp(&b.deployment.key));
    let is_cause = |row: &&FailedDeployment| {
        !matches!(
            row.root_cause(),
            Some(Reason::Aborted { .. } | Reason::Cancelled)
        )
    };
    let suspects: Vec<WorkloadKey> = (failed.iter().filter(is_cause))
        .map(|row| row.deployment.key.clone())
        .chain(unhealthy.iter().cloned())
        .collect();
    let (effects, causes): (Vec<_>, Vec<_>) = failed
        .into_iter()
        .partition(|row| suspects.iter().any(|key| row.follows_from(key)));
    let mut groups: Vec<Group> = Vec::new();
    for row in causes {
        match groups
            .iter_mut()
            .find(|group| group.causes[0].has_same_cause(&row))
        {
            Some(group) => group.causes.push(row),
            None => groups.push(Group {
                causes: vec![row],
                effects: vec![],
            }),
        }
    }
    let mut failures = Vec::new();
    for row in effects {
        let is_origin = |group: &&mut Group| {
            let mut members = group.causes.iter().chain(&group.effects);
            members.any(|member| row.follows_from(&member.deployment.key))
        };
        match groups.iter_mut().find(is_origin) {
            Some(group) => group.effects.push(row),
            None if unhealthy.iter().any(|key| row.follows_from(key)) => {
                failures.push(Failure::quiet(exit_of(&row.deployment)));
            }
            None => groups.push(Group {
                causes: vec![row],
                effects: vec![],
            }),
        }
    }
    failures.extend(groups.iter().map(|group| group.failure(request_id)));
    failures
}

impl Group {
    fn members(&self) -> impl Iterator<Item = &FailedDeployment> {
        self.causes.iter().chain(&self.effects)
    }

    fn failure(&self, request_id: Option<&str>) -> Failure {
        let first = &self.causes[0];
        let deployment = &first.deployment;
        let names = |rows: &[FailedDeployment]| {
            name_list(
                (rows
                    .iter()
                    .map(|row| row.deployment.key.workload.to_string()))
                .collect(),
            )
        };
        let Explanation {
            needs_subject,
            cause,
            next,
        } = &first.explanation;
        let mut failure = Failure::new(exit_of(deployment), self.headline());
        failure.code = Some(first.code.clone());
        failure.request_id = request_id.map(str::to_owned);
        failure.causes.push(match needs_subject {
            true => format!("{} {cause}", names(&self.causes)),
            false => cause.clone(),
        });
        if let Some((from, reason)) = failed_rollback(deployment) {
            let reason = reason_text(&ReasonView::from(reason.detail.root_cause()));
            (failure.detail).push(format!(
                "the rollback to release {from} failed too: {reason}"
            ));
        }
        let mut also: Vec<&str> = (self.causes.iter())
            .flat_map(|row| &row.deployment.also_rolled_back)
            .map(String::as_str)
            .collect();
        also.sort_unstable();
        also.dedup();
        if !also.is_empty() {
            (failure.detail).push(format!(
                "also rolled back: {}",
                plain_text(&also.join(", "))
            ));
        }
        (failure.detail).extend(
            deployment
                .not_rolled_back
                .iter()
                .map(|note| plain_text(note)),
        );
        if next.is_setting() && self.causes.len() > 1 {
            let others = names(&self.causes[1..]);
            failure
                .detail
                .push(format!("the next step also applies to {others}"));
        }
        failure.follow_up = Some(Box::new(FollowUp {
            log: first.log.clone(),
            next: next.clone(),
            more: Some(first.more.clone()),
        }));
        failure
    }

    /// Says what happened, and what is live now.
    fn headline(&self) -> String {
        let first = &self.causes[0];
        let names = workload_list(self.members().map(|row| &row.deployment.key));
        let verb = if self.members().count() == 1 {
            "was"
        } else {
            "were"
        };
        let outcome = match (first.deployment.phase, first.deployment.trigger.as_str()) {
            (DeploymentPhase::Superseded, _) => "superseded",
            (_, "restart") => "not restarted",
            (_, "scale") => "not scaled",
            (_, "rollback") => "not rolled back",
            _ => "not deployed",
        };
        let live = if self.members().all(|row| row.live == first.live) {
            first.live.as_deref()
        } else if self.members().all(|row| row.is_previous_live) {
            Some("Their previous releases are live.")
        } else {
            Some("`optimus status` shows what is live.")
        };
        let live = live.map(|live| format!(". {live}")).unwrap_or_default();
        format!("{names} {verb} {outcome}{live}")
    }
}

/// Completes the failure of a workload that is deployed, but unhealthy, with the log and the diagnosis of its release.
pub async fn with_evidence(
    client: &Client,
    workload: &Workload,
    mut failure: Failure,
    fallback: NextStep,
) -> Failure {
    let Workload { key, release, .. } = workload;
    let replicas = fetch_replicas(client, key).await.unwrap_or_default();
    let replica = (replicas.iter())
        .filter(|replica| replica.release == *release && !replica.last_lines.is_empty())
        .max_by_key(|replica| replica.desired_run);
    let log = match replica {
        Some(replica) => log_of(client, replica).await,
        None => vec![],
    };
    let diagnosis = fetch_diagnosis(client, key, *release).await;
    let step = diagnosis.and_then(|diagnosis| diagnosed_step(key, &diagnosis));
    let step = step.filter(|step| *step != NextStep::FixError || !log.is_empty());
    failure.follow_up = Some(Box::new(FollowUp {
        more: step.is_some().then(|| format!("optimus diagnose {key}")),
        next: step.unwrap_or(fallback),
        log,
    }));
    failure
}

fn exit_of(deployment: &Deployment) -> Exit {
    match deployment.phase {
        DeploymentPhase::Superseded | DeploymentPhase::Cancelled => Exit::Conflict,
        _ => Exit::DeploymentFailed,
    }
}

/// Returns the target and the reason of a rollback that failed. That reason has replaced the deployment's own.
fn failed_rollback(deployment: &Deployment) -> Option<(u64, &ReasonView)> {
    let has_returned =
        (deployment.way.iter()).any(|step| step.phase == DeploymentPhase::RollingBack);
    let failed = deployment.from_release.zip(deployment.reason.as_ref());
    failed.filter(|_| has_returned && deployment.phase == DeploymentPhase::Failed)
}

/// Returns the most exact reason that is about the deployment's own release.
fn reason_of(
    deployment: &Deployment,
    replica: Option<&Allocation>,
    is_release_command: bool,
) -> Reason {
    let of_replica = (replica.and_then(|replica| replica.reason.as_ref()))
        .map(|reason| &reason.detail)
        .filter(|reason| !reason.is_benign());
    let own = (deployment.reason.as_ref())
        .filter(|_| failed_rollback(deployment).is_none())
        .map(|reason| &reason.detail);
    let is_vague = |reason: &Reason| matches!(reason, Reason::DeadlinePassed { last: None, .. });
    let exact = match own {
        Some(own) if is_release_command || is_vague(own) => of_replica.or(Some(own)),
        _ => own.or(of_replica),
    };
    exact.cloned().unwrap_or_else(|| match deployment.phase {
        DeploymentPhase::Superseded | DeploymentPhase::Cancelled => Reason::Cancelled,
        _ => Reason::Missing {
            what: format!("release {} did not become ready", deployment.release),
        },
    })
}

/// Returns the replica that caused the failure: the release command, the one named in the reason, the one that crashed
/// most often, or else the first that is not ready. `current` are the replicas that exist now.
fn failing_replica<'a>(
    progress: &'a Progress,
    current: &'a [Allocation],
) -> Option<&'a Allocation> {
    let deployment = &progress.deployment;
    let reason = deployment.reason.as_ref().map(|reason| &reason.detail);
    let is_step = |replica: &&Allocation| Some(replica.id) == deployment.release_step;
    if let Some(Reason::ReleaseCommand { .. }) = reason.map(Reason::root_cause) {
        return current.iter().chain(&progress.replicas).find(is_step);
    }
    let replicas = || progress.new_replicas().filter(|replica| !is_step(replica));
    let named = match reason {
        Some(Reason::DeadlinePassed {
            replica: Some(name),
            ..
        }) => replicas()
            .filter(|replica| replica.name == *name)
            .max_by_key(|replica| replica.created_at),
        _ => None,
    };
    named
        .or_else(|| {
            replicas()
                .filter(|replica| replica.restarts > 0 && !replica.last_lines.is_empty())
                .max_by_key(|replica| (!replica.ready, replica.restarts, Reverse(replica.index)))
        })
        .or_else(|| replicas().find(|replica| !replica.ready && replica.reason.is_some()))
        .or_else(|| replicas().find(|replica| !replica.ready))
}

fn is_serving(replica: &Allocation) -> bool {
    replica.ready && replica.desired_run && replica.current
}

async fn describe_previous(
    client: &Client,
    deployment: &Deployment,
    replica: &Allocation,
) -> String {
    let release = fetch_release(client, &replica.key, replica.release).await;
    let name = match release.and_then(|release| release.commit) {
        Some(commit) => escaped_line(&format!("{} \"{}\"", commit.short(), commit.message)),
        None => format!("Release {}", replica.release),
    };
    match replica.created_at < deployment.created_at {
        true => format!("{name} is still live."),
        false if deployment.phase == DeploymentPhase::RolledBack => {
            format!("{name} is live again.")
        }
        false => format!("{name} is live."),
    }
}

/// Describes a workload that has no ready replica of another release.
fn describe_own(deployment: &Deployment, replicas: &[Allocation]) -> String {
    // A replica that keeps crashing is ready between its crashes.
    let has_crashed =
        |replica: &Allocation| replica.restarts > 0 && replica.created_at >= deployment.created_at;
    let ready = (replicas.iter()).filter(|replica| is_serving(replica) && !has_crashed(replica));
    match (ready.count(), deployment.from_release) {
        (0, None) => "Nothing is live.".to_owned(),
        (0, Some(from)) if deployment.phase == DeploymentPhase::RolledBack => {
            format!("Release {from} was restored, but is not ready.")
        }
        (0, Some(_)) => "No replica is ready.".to_owned(),
        (ready, _) => format!(
            "Release {} is live with {}.",
            deployment.release,
            optimus_common::text::counted(ready, "replica")
        ),
    }
}

fn describe_job(deployment: &Deployment) -> Option<String> {
    let from =
        (deployment.from_release).filter(|_| deployment.phase == DeploymentPhase::RolledBack)?;
    Some(format!(
        "Release {from} was restored, and a run that took place is not undone."
    ))
}

/// Returns the last output of the program that failed in a deployment's rehearsal.
pub fn rehearsal_log(deployment: &Deployment) -> Vec<String> {
    let lines = deployment
        .rehearsal
        .iter()
        .flat_map(|found| &found.report.last_lines);
    lines.map(|line| log_line("", line)).collect()
}

fn log_line(prefix: &str, line: &WorkloadText) -> String {
    format!("  {prefix}| {}", clean_line(line.reveal(), Paint(false)))
}

/// Returns the tail of a replica's log, from its status if present and otherwise from the logs API.
async fn log_of(client: &Client, replica: &Allocation) -> Vec<String> {
    let mut lines = replica.last_lines.clone();
    if lines.is_empty() && Name::new(replica.name.as_str()).is_ok() {
        let fetched = tokio::time::timeout(EVIDENCE_TIMEOUT, fetch_log_tail(client, replica)).await;
        lines = fetched.ok().and_then(Result::ok).unwrap_or_default();
    }
    let prefix = format!("{} ", replica.name);
    let shown = &lines[lines.len().saturating_sub(LAST_LINES_MAX)..];
    shown.iter().map(|line| log_line(&prefix, line)).collect()
}

async fn fetch_log_tail(
    client: &Client,
    replica: &Allocation,
) -> Result<Vec<WorkloadText>, Failure> {
    // The replicas of other releases have the same name.
    let query = [
        ("replica", replica.name.clone()),
        ("release", replica.release.to_string()),
        ("tail", LAST_LINES_MAX.to_string()),
    ];
    let path = format!("{}/logs", target::path(&replica.key));
    let mut stream = client.stream(&path, &query, HEADLINE).await?;
    let mut lines = Vec::new();
    while let Some(record) = stream.next::<LogRecord>().await? {
        lines.push(WorkloadText::from(record.text));
        if lines.len() > LAST_LINES_MAX {
            lines.remove(0);
        }
    }
    Ok(lines)
}

async fn fetch<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    query: &[(&str, String)],
) -> Option<T> {
    let response = tokio::time::timeout(EVIDENCE_TIMEOUT, client.get::<T>(path, query, HEADLINE));
    Some(response.await.ok()?.ok()?.value)
}

async fn fetch_release(client: &Client, key: &WorkloadKey, number: u64) -> Option<Release> {
    fetch(
        client,
        &format!("{}/releases/{number}", target::path(key)),
        &[],
    )
    .await
}

async fn fetch_diagnosis(client: &Client, key: &WorkloadKey, release: u64) -> Option<Diagnosis> {
    let path = format!("{}:diagnose", target::path(key));
    fetch(client, &path, &[("release", release.to_string())]).await
}

pub(super) async fn fetch_replicas(client: &Client, key: &WorkloadKey) -> Option<Vec<Allocation>> {
    let path = format!("{}/allocations", target::path(key));
    let query = [("all", "true".to_owned())];
    let request = client.list::<Allocation>(&path, &query, HEADLINE);
    let page = tokio::time::timeout(EVIDENCE_TIMEOUT, request).await;
    Some(page.ok()?.ok()?.items)
}
