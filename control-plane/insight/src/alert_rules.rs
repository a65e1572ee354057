//! The default alert rules, and the choice of the rule that applies to a subject.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use optimus_api_types::alerts::{AlertRule, AlertRuleSource};
use optimus_common::alert::{AlertRuleSpec, Condition, Severity};
use optimus_common::gauge::{Finite, Gauge};
use optimus_common::model::alerts::AlertScope;
use optimus_common::{Name, Span, WorkloadKey};
use optimus_core::observation::LogSearch;
use optimus_core::state::{AlertSubject, State};

/// The rules that apply to a subject, by name. Disabled rules are included.
pub(crate) type RuleSet<'a> = BTreeMap<&'a Name, &'a AlertRuleSpec>;

/// The rules that apply without configuration. Those that a dead node triggers wait equally long, so they fire together.
static DEFAULT_RULES: LazyLock<Vec<AlertRule>> = LazyLock::new(|| {
    use Severity::{Critical, Warning};
    let when = |condition| AlertRuleSpec {
        condition: Some(condition),
        ..AlertRuleSpec::default()
    };
    let above = |metric, limit| AlertRuleSpec {
        metric: Some(metric),
        above: Some(Finite::new(limit)),
        ..AlertRuleSpec::default()
    };
    let rules = [
        (
            AlertScope::NODES,
            "bucket-failing",
            when(Condition::BucketFailing),
            15,
            Warning,
        ),
        (
            AlertScope::NODES,
            "bucket-not-owned",
            when(Condition::BucketNotOwned),
            0,
            Critical,
        ),
        (
            AlertScope::NODES,
            "certificate-expiring",
            when(Condition::CertificateExpiring),
            5,
            Warning,
        ),
        (
            AlertScope::NODES,
            "delivery-failing",
            when(Condition::DeliveryFailing),
            2,
            Warning,
        ),
        (
            AlertScope::NODES,
            "disk-nearly-full",
            above(Gauge::DiskPercent, 90.0),
            5,
            Warning,
        ),
        (
            AlertScope::NODES,
            "dns-dead-node",
            when(Condition::DnsDeadNode),
            2,
            Warning,
        ),
        (
            AlertScope::NODES,
            "dns-update-failing",
            when(Condition::DnsUpdateFailing),
            5,
            Warning,
        ),
        (
            AlertScope::NODES,
            "node-down",
            when(Condition::NodeDown),
            1,
            Critical,
        ),
        (
            AlertScope::NODES,
            "quorum-at-risk",
            when(Condition::QuorumAtRisk),
            1,
            Critical,
        ),
        (
            AlertScope::NODES,
            "tunnel-unreachable",
            when(Condition::TunnelUnreachable),
            1,
            Critical,
        ),
        (
            AlertScope::WORKLOADS,
            "backup-overdue",
            when(Condition::BackupOverdue),
            15,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "certificate-expiring",
            when(Condition::CertificateExpiring),
            5,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "cpu-throttled",
            above(Gauge::ThrottledPercent, 25.0),
            15,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "crash-loop",
            when(Condition::CrashLoop),
            2,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "database-failover",
            when(Condition::DatabaseFailover),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "database-near-limit",
            when(Condition::DatabaseNearLimit),
            5,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "database-no-redundancy",
            when(Condition::NoRedundancy),
            5,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "database-primary-down",
            when(Condition::PrimaryDown),
            0,
            Critical,
        ),
        (
            AlertScope::WORKLOADS,
            "database-refusing",
            when(Condition::DatabaseRefusing),
            0,
            Critical,
        ),
        (
            AlertScope::WORKLOADS,
            "deployment-failed",
            when(Condition::DeploymentFailed),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "disk-nearly-full",
            above(Gauge::DiskPercent, 90.0),
            5,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "high-5xx-rate",
            above(Gauge::ErrorPercent, 5.0),
            5,
            Critical,
        ),
        (
            AlertScope::WORKLOADS,
            "job-failed",
            when(Condition::JobFailed),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "out-of-memory",
            when(Condition::OutOfMemory),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "pipeline-failed",
            when(Condition::PipelineFailed),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "replicas-not-ready",
            when(Condition::ReplicasNotReady),
            15,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "repository-failing",
            when(Condition::RepositoryFailing),
            5,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "requests-rejected",
            when(Condition::RequestsRejected),
            2,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "restore-test-failed",
            when(Condition::RestoreTestFailed),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "volume-failover",
            when(Condition::VolumeFailover),
            0,
            Warning,
        ),
        (
            AlertScope::WORKLOADS,
            "workload-unavailable",
            when(Condition::Unavailable),
            1,
            Critical,
        ),
    ];
    let rule = |(scope, name, spec, minutes, severity): (
        AlertScope,
        &str,
        AlertRuleSpec,
        u64,
        Severity,
    )| AlertRule {
        name: Name::new(name).expect("the name of a default rule is valid"),
        scope,
        source: AlertRuleSource::Default,
        spec: AlertRuleSpec {
            duration: Span::secs(minutes * 60),
            severity,
            ..spec
        },
    };
    rules.into_iter().map(rule).collect()
});

pub(crate) fn has_default(name: &Name) -> bool {
    DEFAULT_RULES.iter().any(|rule| rule.name == *name)
}

/// Returns every rule from every source, including those that another rule replaces.
pub fn all_rules(state: &State) -> impl Iterator<Item = AlertRule> + '_ {
    let from_files = state
        .workloads
        .values()
        .filter_map(|row| state.release(&row.key, row.release))
        .flat_map(|release| {
            release
                .spec
                .monitoring
                .alerts
                .iter()
                .map(move |(name, spec)| AlertRule {
                    name: name.clone(),
                    scope: AlertScope::of_workload(&release.key),
                    source: AlertRuleSource::ProjectFile,
                    spec: spec.clone(),
                })
        });
    let from_api = state.alerts.rules.iter().flat_map(|(scope, rules)| {
        rules.iter().map(move |(name, spec)| AlertRule {
            name: name.clone(),
            scope: scope.clone(),
            source: AlertRuleSource::Api,
            spec: AlertRuleSpec::clone(spec),
        })
    });
    DEFAULT_RULES
        .iter()
        .cloned()
        .chain(from_files)
        .chain(from_api)
}

/// Returns why a rule cannot be set in a scope.
pub fn rule_error(scope: &AlertScope, spec: &AlertRuleSpec) -> Option<String> {
    let what = spec
        .metric
        .map(Gauge::as_str)
        .or(spec.condition.map(Condition::as_str))
        .unwrap_or("search");
    let applies_to_nodes = spec.search.is_none()
        && spec.metric.is_none_or(Gauge::applies_to_nodes)
        && spec.condition.is_none_or(|condition| {
            !condition.applies_to_workloads() || condition == Condition::CertificateExpiring
        });
    spec.error().or_else(|| match scope.nodes {
        true if !applies_to_nodes => Some(format!("`{what}` applies to workloads, not to nodes")),
        false if !spec.applies_to_workloads() => {
            Some(format!("`{what}` applies to nodes, not to workloads"))
        }
        false
            if scope.environment.is_some()
                && spec
                    .condition
                    .is_some_and(Condition::applies_to_repositories) =>
        {
            Some(format!(
                "`{what}` applies to a whole project, not to an environment or a workload"
            ))
        }
        _ => None,
    })
}

/// Returns the rules of all nodes, or those of all workloads.
pub(crate) fn cluster_rules<'a>(state: &'a State, scope: &AlertScope) -> RuleSet<'a> {
    let defaults = DEFAULT_RULES.iter().filter(|rule| rule.scope == *scope);
    let mut rules: RuleSet<'a> = defaults.map(|rule| (&rule.name, &rule.spec)).collect();
    add_stored(state, scope, &mut rules);
    rules
}

/// Returns the rules of a workload, given those of all workloads and those of its project file.
pub(crate) fn workload_rules<'a>(
    state: &'a State,
    cluster: &RuleSet<'a>,
    key: &WorkloadKey,
    from_file: &'a BTreeMap<Name, AlertRuleSpec>,
) -> RuleSet<'a> {
    let mut rules = cluster.clone();
    let mut scope = AlertScope::of_project(&key.project);
    add_stored(state, &scope, &mut rules);
    scope.environment = Some(key.environment.clone());
    add_stored(state, &scope, &mut rules);
    rules.extend(from_file);
    scope.workload = Some(key.workload.clone());
    add_stored(state, &scope, &mut rules);
    rules
}

/// Returns the rules of one subject. A repository has those of its project.
pub(crate) fn rules_of<'a>(state: &'a State, subject: &AlertSubject) -> RuleSet<'a> {
    match subject {
        AlertSubject::Node(_) | AlertSubject::Cluster => cluster_rules(state, &AlertScope::NODES),
        AlertSubject::Repository(project) => {
            let mut rules = cluster_rules(state, &AlertScope::WORKLOADS);
            add_stored(state, &AlertScope::of_project(project), &mut rules);
            rules
        }
        AlertSubject::Workload(key) => {
            let common = cluster_rules(state, &AlertScope::WORKLOADS);
            let release = state
                .workload(key)
                .and_then(|row| state.release(key, row.release));
            release
                .map(|release| workload_rules(state, &common, key, &release.spec.monitoring.alerts))
                .unwrap_or_default()
        }
    }
}

/// Describes a value that is beyond the threshold of a rule. Returns `None` for any other value.
pub(crate) fn describe_breach(spec: &AlertRuleSpec, value: f64) -> Option<String> {
    let metric = spec.metric?;
    let (side, threshold) = match (spec.above, spec.below) {
        (Some(above), _) if value > above.get() => ("above", above),
        (_, Some(below)) if value < below.get() => ("below", below),
        _ => return None,
    };
    Some(format!(
        "{metric} is {}, {side} {}",
        metric.format(value),
        metric.format(threshold.get())
    ))
}

/// Returns the search that a rule needs for one workload, if it has a query.
pub(crate) fn search_of(spec: &AlertRuleSpec, workload: &WorkloadKey) -> Option<LogSearch> {
    Some(LogSearch {
        workload: workload.clone(),
        query: spec.search.clone()?,
        window: spec.search_window(),
    })
}

/// Describes a number of matching lines that exceeds the threshold of a rule. Returns `None` for any other number.
///
/// The text has neither the query nor the number, because users without the `logs` permission read alerts.
pub(crate) fn describe_matches(spec: &AlertRuleSpec, count: u64) -> Option<String> {
    (count > spec.tolerated_lines()).then(|| spec.describe_search())
}

fn add_stored<'a>(state: &'a State, scope: &AlertScope, rules: &mut RuleSet<'a>) {
    rules.extend(
        state
            .alerts
            .rules
            .get(scope)
            .into_iter()
            .flatten()
            .map(|(name, spec)| (name, &**spec)),
    );
}

#[cfg(test)]
mod tests {
    use optimus_common::alert::DEFAULT_WORKLOAD_RULES;

    use super::*;

    #[test]
    fn project_file_knows_the_names_of_all_default_workload_rules() {
        let rules = DEFAULT_RULES
            .iter()
            .filter(|rule| rule.scope == AlertScope::WORKLOADS);
        assert_eq!(
            rules.map(|rule| rule.name.as_str()).collect::<Vec<_>>(),
            DEFAULT_WORKLOAD_RULES
        );
    }
}
