//! Derives the problems and notices of workloads, nodes, repositories and the cluster.
//!
//! This is the only place that decides whether something is failing. Alert rules read the detected problems and add a
//! duration. Every display reads the [merged](merge) list, in which one failure is one entry.
//!
//! Listing skips a service whose cached summary rules out a problem. A new detector must therefore be reflected in `is_steady`
//! or `is_flagged`, or the cluster-wide list misses it. Request windows are in each server's memory, so a restarted server
//! needs new requests before it agrees with the others.

mod backups;
mod bucket;
mod certificates;
mod changes;
mod cluster;
pub mod codes;
mod crashes;
mod databases;
mod deliveries;
mod dns;
mod failover;
mod flapping;
mod host_security;
mod kept_files;
mod live_alerts;
mod local_data;
mod maintenance;
mod merge;
pub(crate) mod new_errors;
mod overload;
mod own_proxy;
mod private_sites;
pub(crate) mod readiness;
mod references;
mod releases;
mod replicas;
mod repositories;
mod requests;
mod spread;
mod stacks;
mod stalled_jobs;
mod standbys;
mod suspects;
mod unprotected;
mod volumes;

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_api_types::pipelines::is_pipeline_job;
use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_api_types::v1::ReasonView;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Kind;
use optimus_common::{Name, Reason, Timestamp, WorkloadKey};
use optimus_core::ingress::gates::is_login_required;
use optimus_core::ingress::{BlockedTunnel, blocked_tunnels};
use optimus_core::observation::Observation;
use optimus_core::state::{AlertKey, AlertSubject, Alloc, Event, Node, State, Workload};

pub(crate) use self::changes::{alerted_change, has_ended_unrepaired};
pub use self::cluster::lost_artifacts;
pub(crate) use self::live_alerts::next_step_for;
pub use self::releases::release_failure;
pub(crate) use self::releases::{last_change, needs_alert};
pub(crate) use self::replicas::WorkloadFacts;
pub(crate) use self::repositories::failed_run;
pub(crate) use self::requests::{has_collapsed, rejections};

/// Maximum number of searches over the nodes in one evaluation. Later problems have a less specific description.
const NODE_SEARCHES_MAX: u32 = 50;

/// One evaluation of the cluster's health. Create it once for any number of subjects.
pub struct Health<'a> {
    pub(crate) state: &'a State,
    pub(crate) observation: Option<&'a Observation>,
    pub(crate) now: Timestamp,
    /// The time of the last recent OOM kill in the event log, by workload. A replica's status keeps only its last exit.
    oom_events: BTreeMap<&'a str, Timestamp>,
    failover_events: BTreeMap<&'a str, Vec<&'a Event>>,
    /// The problems of each workload's certificates. `None` stands for the API domain.
    certificates: BTreeMap<Option<WorkloadKey>, Vec<Problem>>,
    /// The alerts that have fired and not resolved.
    firing: BTreeMap<&'a AlertSubject, Vec<&'a AlertKey>>,
    tunnels: Vec<BlockedTunnel>,
    readiness_losses: OnceCell<flapping::Losses>,
    suspects: OnceCell<BTreeMap<WorkloadKey, Problem>>,
    public_databases: OnceCell<host_security::PublicDatabases>,
    node_searches: Cell<u32>,
    /// Searches for a free node have their own limit, so that notices cannot use up that of failures.
    spread_searches: Cell<u32>,
    in_maintenance: Vec<&'a Node>,
    lacks_snapshots: bool,
}

/// Returns the problems and notices of a single workload, the most severe first.
pub fn of_workload(
    state: &State,
    observation: Option<&Observation>,
    row: &Workload,
    now: Timestamp,
) -> Vec<Problem> {
    Health::new(state, observation, now).workload(row)
}

impl<'a> Health<'a> {
    pub fn new(state: &'a State, observation: Option<&'a Observation>, now: Timestamp) -> Self {
        let mut firing = BTreeMap::<_, Vec<_>>::new();
        for (key, row) in &state.alerts.active {
            if row.alert.fired_at.is_some() {
                firing.entry(&key.subject).or_default().push(key);
            }
        }
        Health {
            state,
            observation,
            now,
            oom_events: crashes::oom_events(state, now),
            failover_events: standbys::failover_events(state, now),
            certificates: certificates::problems(state, now),
            firing,
            tunnels: blocked_tunnels(state),
            readiness_losses: OnceCell::new(),
            suspects: OnceCell::new(),
            public_databases: OnceCell::new(),
            node_searches: Cell::new(0),
            spread_searches: Cell::new(0),
            in_maintenance: state
                .nodes
                .values()
                .map(Arc::as_ref)
                .filter(|node| node.is_in_maintenance(now))
                .collect(),
            lacks_snapshots: false,
        }
    }

    /// States whether this server exports or archives the cluster's state. The state does not record that setting.
    pub fn with_snapshots(self, are_written: bool) -> Self {
        Health {
            lacks_snapshots: !are_written,
            ..self
        }
    }

    pub fn workload(&self, row: &Workload) -> Vec<Problem> {
        self.merged(&AlertSubject::Workload(row.key.clone()))
    }

    pub fn node(&self, node: &Node) -> Vec<Problem> {
        self.merged(&AlertSubject::Node(node.id))
    }

    pub fn repository(&self, project: &Name) -> Vec<Problem> {
        self.merged(&AlertSubject::Repository(project.clone()))
    }

    pub fn cluster(&self) -> Vec<Problem> {
        self.merged(&AlertSubject::Cluster)
    }

    /// Returns whether a workload's replicas, runs or requests are failing, so that a diagnosis may find a cause.
    pub fn is_failing(&self, key: &WorkloadKey) -> bool {
        let detected = self.detect(&AlertSubject::Workload(key.clone()));
        detected.iter().any(|problem| {
            merge::SYMPTOMS.contains(&problem.code.as_str())
                || problem.code == codes::REQUESTS_FAILING
        })
    }

    /// Returns every problem of a subject, without merging them and without alerts.
    pub(crate) fn detect(&self, subject: &AlertSubject) -> Vec<Problem> {
        let state = self.state;
        let detected = match subject {
            AlertSubject::Cluster => {
                let mut found = cluster::of_control_plane(self);
                found.extend(backups::no_recovery_key(state));
                found.extend(dns::problems(state, self.now));
                found.extend(bucket::problem(state));
                let is_unprotected = self.lacks_snapshots && state.bucket.is_none();
                found.extend(is_unprotected.then(unprotected::no_snapshots));
                Some(found)
            }
            AlertSubject::Node(id) => state.nodes.get(id).map(|node| {
                [
                    cluster::of_node(self, node),
                    host_security::of_node(self, node),
                ]
                .concat()
            }),
            AlertSubject::Repository(project) => state
                .repository(project)
                .map(|row| repositories::problems(state, row)),
            AlertSubject::Workload(key) => state
                .workload(key)
                .and_then(|row| WorkloadFacts::new(state, row))
                .map(|facts| self.detect_workload(&facts)),
        };
        detected.unwrap_or_default()
    }

    pub(crate) fn detect_workload(&self, facts: &WorkloadFacts<'_>) -> Vec<Problem> {
        let key = &facts.row.key;
        let mut found = vec![];
        // The failure of a pipeline's job is reported by its run.
        if is_pipeline_job(&facts.release.spec) {
            return found;
        }
        if !facts.is_idle() {
            found.extend(volumes::node_down(self, facts));
            found.extend(local_data::problem(facts));
            found.extend(own_proxy::problem(facts));
            found.extend(volumes::not_kept(facts).or_else(|| volumes::not_backed_up(facts)));
            found.extend(kept_files::notice(self, facts));
            found.extend(crashes::problem(self, facts));
            found.extend(replicas::problems(self, facts));
            standbys::add(self, facts, &mut found);
            found.extend(databases::problems(self.state, key));
            found.extend(crashes::out_of_memory(self, facts));
            found.extend(spread::problem(self, facts));
            found.extend(overload::problem(self, facts));
        }
        if !facts.is_idle() || facts.is_asleep() {
            found.extend(
                requests::failing(self, facts.row)
                    .or_else(|| requests::rejected(self, facts.row))
                    .or_else(|| requests::unverified(self, facts.row)),
            );
            found.extend(self.suspected(key).cloned());
        }
        if !facts.row.stopped {
            found.extend(new_errors::problem(self.observation, facts.row));
            found.extend(host_security::of_workload(self, key).cloned());
            found.extend(unprotected::volumes(facts));
            found.extend(private_sites::problems(self.state, key));
            found.extend(stacks::problems(facts));
            found.extend(releases::secrets_rolled_back(self.state, facts.row));
        }
        found.extend(releases::deployment_failed(self, facts));
        found.extend(releases::deployment_waiting(self.state, facts.row));
        found.extend(standbys::recent_failover(self, key));
        found.extend(failover::recent(facts, self.now));
        found.extend(failover::blocked(self.state, key, self.now));
        found.extend(references::problems(self.state, key, self.now));
        found.extend(references::outdated_secret(self.state, key));
        found.extend(backups::incomplete_restore(self.state, key, self.now));
        found.extend(backups::problems(self.state, key, self.now));
        found.extend(backups::unprotected_host_paths(self.state, key));
        found.extend_from_slice(self.certificate_problems(Some(key)));
        maintenance::excuse_workload(self, facts, &mut found);
        found
            .into_iter()
            .map(|problem| problem.of_workload(key))
            .collect()
    }

    /// Returns whether a workload may have a problem that its own rows do not show. See [`is_steady`].
    pub(crate) fn is_flagged(&self, key: &WorkloadKey, features: SpecFeatures) -> bool {
        let may_be_private = features.is_private || is_login_required(self.state, key);
        let has_references =
            features.has_bindings || self.state.databases.rotations.contains_key(key);
        self.observation.is_some_and(|seen| {
            seen.failing_requests.contains_key(key)
                || seen.logs.new_errors.contains_key(key)
                || seen.logs.traffic.contains_key(key)
                || rejections(seen, key).is_some()
        }) || self.logged_oom_kill(key).is_some()
            || self.has_recorded_problem(key)
            || optimus_core::stack_updates::outdated_image(self.state, key).is_some()
            || self.suspected(key).is_some()
            || host_security::of_workload(self, key).is_some()
            || (may_be_private && !private_sites::problems(self.state, key).is_empty())
            || (has_references && !references::problems(self.state, key, self.now).is_empty())
            || references::outdated_secret(self.state, key).is_some()
            || !self.certificate_problems(Some(key)).is_empty()
            || self
                .firing
                .contains_key(&AlertSubject::Workload(key.clone()))
    }

    fn has_recorded_problem(&self, key: &WorkloadKey) -> bool {
        self.state.verdicts.get(key).is_some_and(|row| {
            !row.rolled_back_secrets.is_empty()
                || row.releases.values().any(|record| record.is_failing)
        })
    }

    fn suspected(&self, key: &WorkloadKey) -> Option<&Problem> {
        self.suspects
            .get_or_init(|| suspects::problems(self))
            .get(key)
    }

    fn certificate_problems(&self, owner: Option<&WorkloadKey>) -> &[Problem] {
        self.certificates
            .get(&owner.cloned())
            .map_or(&[], Vec::as_slice)
    }

    fn logged_oom_kill(&self, key: &WorkloadKey) -> Option<Timestamp> {
        if self.oom_events.is_empty() {
            return None;
        }
        self.oom_events.get(key.to_string().as_str()).copied()
    }

    /// Runs a search over the nodes, unless this evaluation has reached [`NODE_SEARCHES_MAX`].
    fn search_nodes<T>(&self, search: impl FnOnce() -> Option<T>) -> Option<T> {
        let done = self.node_searches.get();
        self.node_searches.set(done.saturating_add(1));
        (done < NODE_SEARCHES_MAX).then(search).flatten()
    }
}

/// The features that a workload's active releases use. With these cached, [`Health::is_flagged`] skips the releases and
/// replicas of most workloads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SpecFeatures {
    is_private: bool,
    has_bindings: bool,
}

impl SpecFeatures {
    pub(crate) fn of(state: &State, row: &Workload, live: &[&Arc<Alloc>]) -> Self {
        let mut numbers = BTreeSet::from([row.release]);
        numbers.extend(
            state
                .claiming_releases(row)
                .map(|(_, release)| release.number),
        );
        numbers.extend(live.iter().map(|alloc| alloc.release));
        let mut features = SpecFeatures::default();
        for release in numbers
            .into_iter()
            .filter_map(|number| state.release(&row.key, number))
        {
            features.is_private |= release.spec.network.ingress.is_private();
            features.has_bindings |= !release.spec.bindings.is_empty();
        }
        features
    }
}

/// Returns whether a workload whose replicas are all ready has no problem unless it is [flagged](Health::is_flagged).
/// The result depends only on the workload's own rows, so it can be cached.
pub(crate) fn is_steady(state: &State, row: &Workload, live: &[&Arc<Alloc>]) -> bool {
    let is_stateless_service = state.release(&row.key, row.release).is_some_and(|release| {
        let spec = &release.spec;
        spec.kind == Kind::Service
            && spec.backup.is_none()
            && spec.placement.volumes.is_empty()
            && optimus_core::state::DataUse::all_of(spec).is_empty()
            && optimus_core::volume_continuity::engine_volumes(spec)
                .next()
                .is_none()
    });
    is_stateless_service
        && !live
            .iter()
            .any(|alloc| state.event_series.contains_key(&alloc.id))
        && !spread::is_crowded(live.iter().map(|alloc| Arc::as_ref(alloc)))
        && live
            .iter()
            .filter_map(|alloc| alloc.status.as_ref())
            .all(|status| {
                status.restarts == 0
                    && status.last_exit.is_none()
                    && status.reason.is_none()
                    && status.uncovered_volumes.is_empty()
            })
        && last_change(state, row).is_some_and(|last| last.phase == DeploymentPhase::Succeeded)
}

/// Returns whether a workload is a job that a pipeline run created.
pub(crate) fn is_pipeline_workload(state: &State, row: &Workload) -> bool {
    state
        .release(&row.key, row.newest)
        .is_some_and(|release| is_pipeline_job(&release.spec))
}

pub(crate) fn diagnose_command(key: &WorkloadKey) -> String {
    format!("optimus diagnose {key}")
}

/// Creates a warning about a workload whose next step is a diagnosis. The root cause of `reason` ends the summary.
fn symptom(code: &str, key: &WorkloadKey, summary: String, reason: Option<&Reason>) -> Problem {
    let mut problem = Problem::new(
        code,
        ProblemSeverity::Warning,
        summary,
        diagnose_command(key),
    );
    if let Some(cause) = reason.map(Reason::root_cause) {
        problem.summary = format!("{}: {cause}", problem.summary);
        if !cause.is_benign() {
            let ReasonView { code, hint, .. } = ReasonView::from(cause);
            problem.evidence.push(format!("{code}: {hint}"));
        }
    }
    problem
}
