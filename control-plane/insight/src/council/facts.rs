//! Summarizes a workload's spec and status for its snapshot.

use optimus_common::model::council::{BackupCoverage, OomKill, RollbackFacts, WorkloadFacts};
use optimus_common::model::diagnosis::{Cause, Confidence, Finding, Remedy};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Timestamp, WorkloadKey};
use optimus_core::healing::headroom::{maximum, node_headroom, quota_headroom, replicas};
use optimus_core::state::audit::truncate_utf8;
use optimus_core::state::{EventDetail, EventKind, Release, State, is_node_reachable};

use crate::problems::is_pipeline_workload;

/// Bounds on the size of a snapshot: its findings, the items of every other list, and the bytes of each text.
const FINDINGS_MAX: usize = 3;
const ITEMS_MAX: usize = 5;
const TEXT_MAX: usize = 300;

/// A variable whose name ends with one of these holds a secret.
const SECRET_SUFFIXES: [&str; 9] = [
    "PASSWORD",
    "PASSWD",
    "PASSPHRASE",
    "SECRET",
    "TOKEN",
    "API_KEY",
    "APIKEY",
    "SECRET_KEY",
    "SECRET_ACCESS_KEY",
];
/// A shorter value is taken for a switch, such as `true`.
const SECRET_LENGTH_MIN: usize = 6;

/// Returns the facts about a workload, or `None` if it is stopped, gone or the job of a pipeline.
pub(super) fn of_workload(
    state: &State,
    key: &WorkloadKey,
    findings: Vec<Finding>,
    is_failing: bool,
    now: Timestamp,
) -> Option<WorkloadFacts> {
    let workload = state
        .workload(key)
        .filter(|row| !row.stopped && !is_pipeline_workload(state, row))?;
    let release = state.release(key, workload.release)?;
    let spec = &release.spec;
    let rules = state.rules_of(key);
    // A dead node is one problem, which the problem list reports for the node.
    let has_dead_node = state
        .allocs_of(key)
        .any(|alloc| !alloc.has_ended() && !is_node_reachable(state, alloc));
    let is_stranded = !replicas(state, key).any(|alloc| is_node_reachable(state, alloc));
    let is_usable = |finding: &Finding| {
        finding.confidence > Confidence::Low
            && !(has_dead_node && (is_stranded || finding.cause == Cause::UnhealthyNode))
    };
    // A failure without a proven cause is still reported, but justifies no action.
    let unproven = findings
        .first()
        .filter(|_| is_failing && !has_dead_node && !findings.iter().any(is_usable))
        .map(|finding| Finding {
            cause: Cause::Unknown,
            remedy: None,
            ..finding.clone()
        });
    let findings: Vec<Finding> = findings
        .into_iter()
        .filter(is_usable)
        .chain(unproven)
        .take(FINDINGS_MAX)
        .map(truncated)
        .collect();
    let secret_variables = spec
        .env
        .iter()
        .filter(|(name, value)| looks_secret(name, value))
        .map(|(name, _)| name.chars().take(TEXT_MAX).collect());
    Some(WorkloadFacts {
        kind: spec.kind,
        release: release.number,
        replicas: replicas(state, key).count() as u32,
        autoscaled: spec.autoscale.is_some(),
        limits: spec.resources.into(),
        quota_headroom: quota_headroom(state, key),
        node_headroom: node_headroom(state, key),
        maximum: maximum(state, key),
        frozen: rules.is_some_and(|rules| rules.frozen_at(now).is_some()),
        last_oom: oom_kills(state, key).into_iter().max(),
        raised_at: state
            .council
            .healing
            .get(key)
            .and_then(|record| record.raised_at),
        rollback: findings
            .iter()
            .find_map(|finding| rollback_facts(state, release, finding)),
        findings,
        volumes: spec
            .placement
            .volumes
            .iter()
            .take(ITEMS_MAX)
            .cloned()
            .collect(),
        backups: match state.backups.get(key) {
            _ if optimus_core::backups::policy(state, key).is_none() => {
                BackupCoverage::Unconfigured
            }
            Some(row) if row.overdue => BackupCoverage::Late,
            Some(row) if !row.points.is_empty() => BackupCoverage::Current,
            _ => BackupCoverage::Pending,
        },
        secret_variables: secret_variables.take(ITEMS_MAX).collect(),
        runs_as_root: runs_as_root(spec),
    })
}

fn truncated(mut finding: Finding) -> Finding {
    // Servers of older versions would store the finding without this field.
    finding.subcause = None;
    finding.evidence.truncate(ITEMS_MAX);
    let texts = finding
        .evidence
        .iter_mut()
        .map(|evidence| &mut evidence.text)
        .chain([&mut finding.summary, &mut finding.fix]);
    texts.for_each(|text| truncate_utf8(text, TEXT_MAX));
    finding
}

fn rollback_facts(state: &State, current: &Release, finding: &Finding) -> Option<RollbackFacts> {
    let Some(Remedy::RollBack { release }) = finding.remedy else {
        return None;
    };
    let target = state
        .release(&current.key, release)
        .filter(|target| !target.held && !target.is_equivalent_to(current))?;
    Some(RollbackFacts {
        release,
        restores_secrets: target.secrets != state.secret_versions(&target.key, &target.spec),
        runs_as_root: runs_as_root(&target.spec),
        follows_migration: current.spec.update.release.is_some(),
    })
}

fn runs_as_root(spec: &WorkloadSpec) -> bool {
    matches!(
        spec.user.as_deref().and_then(|user| user.split(':').next()),
        Some("root" | "0")
    )
}

/// Returns whether a variable holds a literal secret, judging by its name, or by a private key or a URL's password.
pub(super) fn looks_secret(name: &str, value: &str) -> bool {
    let is_literal = |text: &str| !text.is_empty() && !text.contains("{{");
    let authority = value
        .split_once("://")
        .and_then(|(_, rest)| rest.split('/').next());
    let password = authority.and_then(|authority| authority.rsplit_once('@')?.0.split_once(':'));
    let name = name.to_ascii_uppercase();
    let is_named = SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        && value.len() >= SECRET_LENGTH_MIN
        && !value.starts_with('/');
    (is_named && is_literal(value))
        || password.is_some_and(|(_, password)| is_literal(password))
        || value.contains("PRIVATE KEY-----")
}

/// Returns the known out-of-memory kills in the workload's replicas.
pub(super) fn oom_kills(state: &State, key: &WorkloadKey) -> Vec<OomKill> {
    let mut kills = Vec::new();
    for (alloc, status) in state
        .allocs_of(key)
        .filter_map(|alloc| Some((alloc, alloc.status.as_ref()?)))
    {
        kills.extend(status.last_exit.as_ref().and_then(|exit| {
            Some(OomKill {
                at: exit.at,
                limit: exit.oom.filter(|oom| !oom.by_host)?.limit,
            })
        }));
        // The status only counts the kills of child processes. Their times and limits are in the events.
        if status.child_oom_kills.is_some_and(|count| count > 0) {
            let subject = alloc.subject();
            let pending = state
                .event_series
                .get(&alloc.id)
                .into_iter()
                .flat_map(|series| series.pending());
            let recorded = state.events.values().rev().filter(|event| {
                event.kind == EventKind::ReplicaOomKill && event.subject == subject
            });
            let mut details = pending
                .map(|event| (event.at, &event.detail))
                .chain(recorded.filter_map(|event| Some((event.at, event.detail.as_ref()?))));
            kills.extend(details.find_map(|(at, detail)| child_kill(at, detail)));
        }
    }
    kills
}

fn child_kill(at: Timestamp, detail: &EventDetail) -> Option<OomKill> {
    match detail {
        EventDetail::ChildOomKill { limit, .. } => Some(OomKill {
            at,
            limit: (*limit)?,
        }),
        EventDetail::Repeated { last_at, last, .. } => child_kill(*last_at, last),
        _ => None,
    }
}
