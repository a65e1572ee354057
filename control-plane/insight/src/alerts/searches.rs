//! Alert rules on log searches: which searches the servers count, and what a count means for an alert.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_api_types::pipelines::is_pipeline_job;
use optimus_common::Name;
use optimus_common::alert::AlertRuleSpec;
use optimus_common::model::alerts::AlertScope;
use optimus_core::observation::LogSearch;
use optimus_core::state::{Release, State, Workload};

use super::readings::{Finding, Reading};
use crate::alert_rules::{cluster_rules, describe_matches, search_of, workload_rules};
use crate::problems::{Health, WorkloadFacts};

/// Maximum number of searches in the cluster. A rule needs one for each workload in its scope, and every server repeats
/// each search for every observation.
pub const SEARCHES_MAX: usize = 200;
/// Maximum number of searches of one project, so that it cannot use those of all the others.
pub const PROJECT_SEARCHES_MAX: usize = 50;

/// The searches that the rules need, divided by the limits.
#[derive(Default)]
struct Searches {
    counted: BTreeSet<LogSearch>,
    skipped: BTreeSet<LogSearch>,
}

impl Searches {
    fn of(state: &State) -> Self {
        let common = cluster_rules(state, &AlertScope::WORKLOADS);
        let mut searches = Searches::default();
        let mut by_project = BTreeMap::<&Name, usize>::new();
        for row in state.workloads.values() {
            let release = state.release(&row.key, row.release);
            let Some(release) = release.filter(|release| is_searched(row, release)) else {
                continue;
            };
            let rules = workload_rules(state, &common, &row.key, &release.spec.monitoring.alerts);
            let enabled = rules.into_values().filter(|spec| !spec.disabled);
            // Rules that differ only in their threshold share a search.
            let needed: BTreeSet<_> = enabled
                .filter_map(|spec| search_of(spec, &row.key))
                .collect();
            for search in needed {
                let in_project = by_project.entry(&row.key.project).or_default();
                if *in_project < PROJECT_SEARCHES_MAX && searches.counted.len() < SEARCHES_MAX {
                    *in_project += 1;
                    searches.counted.insert(search);
                } else {
                    searches.skipped.insert(search);
                }
            }
        }
        searches
    }
}

/// A service that has scaled to zero is still searched, because its last lines may be within the window.
fn is_searched(row: &Workload, release: &Release) -> bool {
    !row.stopped && !row.removing && row.deployment.is_some() && !is_pipeline_job(&release.spec)
}

/// Returns the searches whose matches an [observation](optimus_core::observation::LogFindings) must count: at most
/// [`SEARCHES_MAX`].
pub fn log_searches(state: &State) -> BTreeSet<LogSearch> {
    Searches::of(state).counted
}

/// Returns why setting a rule would leave more searches uncounted than there are now.
pub fn search_limit_error(
    state: &State,
    scope: &AlertScope,
    name: &Name,
    spec: &AlertRuleSpec,
) -> Option<String> {
    spec.search.as_ref()?;
    let mut changed = state.clone();
    let rules = &mut Arc::make_mut(&mut changed.alerts).rules;
    let in_scope = rules.entry(scope.clone()).or_default();
    in_scope.insert(name.clone(), Arc::new(spec.clone()));
    (Searches::of(&changed).skipped.len() > Searches::of(state).skipped.len()).then(describe_limit)
}

fn describe_limit() -> String {
    format!(
        "alert rules can run at most {PROJECT_SEARCHES_MAX} log searches in a project and {SEARCHES_MAX} in the cluster, \
         and a rule needs one for each workload in its scope"
    )
}

/// Checks the rules on searches in one evaluation.
pub(super) struct SearchChecker<'a> {
    health: &'a Health<'a>,
    /// Computed only if a count is missing.
    skipped: OnceCell<BTreeSet<LogSearch>>,
}

impl<'a> SearchChecker<'a> {
    pub fn new(health: &'a Health<'a>) -> Self {
        SearchChecker {
            health,
            skipped: OnceCell::new(),
        }
    }

    /// Returns `None` if the rule has no search.
    pub fn workload(
        &self,
        workload: &WorkloadFacts<'a>,
        spec: &AlertRuleSpec,
    ) -> Option<Reading<'a>> {
        let key = &workload.row.key;
        let search = search_of(spec, key)?;
        if !is_searched(workload.row, workload.release) {
            return Some(Reading::Inapplicable);
        }
        let Some(observation) = self.health.observation else {
            return Some(Reading::Unknown);
        };
        let next_step = || {
            format!(
                "run `optimus logs {key} --since {} --search QUERY` with the query from `optimus alerts rules`",
                search.window
            )
        };
        if let Some(count) = observation.logs.matches.get(&search) {
            let summary = describe_matches(spec, *count);
            return Some(summary.map_or(Reading::Clear, |summary| {
                Reading::breach(summary, next_step())
            }));
        }
        let skipped = self
            .skipped
            .get_or_init(|| Searches::of(self.health.state).skipped);
        let finding = match skipped.contains(&search) {
            true => Finding {
                summary: format!("the rule is not evaluated: {}", describe_limit()),
                next_step: "remove a rule with a search, or narrow its scope; `optimus alerts rules` lists them".to_owned(),
                dead_node: None,
            },
            false => Finding {
                summary: "the logs could not be searched".to_owned(),
                next_step: next_step(),
                dead_node: workload.dead_node(self.health.now),
            },
        };
        Some(Reading::Missing {
            is_explained: finding.dead_node.is_some(),
            finding,
        })
    }
}
