//! Detects the problems of a database with a standby.

use std::collections::BTreeMap;

use optimus_api_types::problems::Problem;
use optimus_api_types::problems::ProblemSeverity::{Critical, Notice, Warning};
use optimus_common::{NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::replication::{ASYNC_COMMITS, Replication, UNLOGGED_TABLES, UNSYNCED_SLOTS};
use optimus_core::state::{Event, EventKind, HandoverCause, PairPhase, State, VolumeKey};

use super::{Health, WorkloadFacts, codes, diagnose_command};

/// Time after which a promotion, or the search for the primary, counts as stuck.
const STUCK_AFTER: Span = Span::secs(30);
/// Time for the old primary to get in sync after a switchover.
const SWITCHOVER_GRACE: Span = Span::secs(60);
/// Time for which a failover stays listed.
pub(super) const FAILOVER_WINDOW: Span = Span::secs(600);

/// Returns the recent failovers of each database, newest first. A pair keeps only its last change of roles.
pub(super) fn failover_events(state: &State, now: Timestamp) -> BTreeMap<&str, Vec<&Event>> {
    let mut found = BTreeMap::<&str, Vec<&Event>>::new();
    if state.databases.pair_histories.is_empty() {
        return found;
    }
    for event in state
        .events
        .values()
        .rev()
        .take_while(|event| now.since(event.at) < FAILOVER_WINDOW)
    {
        if event.kind == EventKind::DatabaseFailover && event.at <= now {
            found.entry(&event.subject).or_default().push(event);
        }
    }
    found
}

pub(super) fn recent_failover(health: &Health<'_>, key: &WorkloadKey) -> Option<Problem> {
    health.state.databases.pair_histories.get(key)?;
    let events = health.failover_events.get(key.to_string().as_str())?;
    let last = events.first()?;
    let summary = match events.len() {
        1 => last.render_message(),
        count => format!(
            "{} ({count} failovers within {FAILOVER_WINDOW})",
            last.render_message()
        ),
    };
    let next_step =
        "check the old primary's node, and that `optimus db` shows a standby in sync again"
            .to_owned();
    Some(Problem {
        since: Some(last.at),
        ..Problem::new(codes::DATABASE_FAILOVER, Notice, summary, next_step)
    })
}

/// Adds a pair's problems to those of its replicas, and removes the generic ones that they replace.
pub(super) fn add(health: &Health<'_>, facts: &WorkloadFacts<'_>, found: &mut Vec<Problem>) {
    let key = &facts.row.key;
    let Some(replication) = Replication::of(health.state, key) else {
        return;
    };
    let check = PairCheck {
        state: health.state,
        now: health.now,
        key,
        replication,
        is_deploying: facts.is_deploying(health.now),
    };
    let is_generic = |problem: &mut Problem| problem.code == codes::REPLICAS_NOT_READY;
    if let Some(mut problem) = check
        .primary_down()
        .or_else(|| check.blocked_recovery())
        .or_else(|| check.no_redundancy())
    {
        problem.evidence.extend(
            found
                .extract_if(.., is_generic)
                .map(|generic| generic.summary),
        );
        found.push(problem);
    } else if check.follows_switchover() && replication.pair.phase == PairPhase::InSync {
        // The health check of the old primary passes a few seconds after it is in sync.
        found.retain_mut(|problem| !is_generic(problem) || problem.node.is_some());
    }
    found.extend(check.primary_error());
    found.extend(check.caveats());
}

struct PairCheck<'a> {
    state: &'a State,
    now: Timestamp,
    key: &'a WorkloadKey,
    replication: Replication<'a>,
    is_deploying: bool,
}

impl PairCheck<'_> {
    fn dead_node(&self, node: NodeId) -> Option<String> {
        let is_up = self.state.nodes.get(&node).is_some_and(|node| node.up);
        (!is_up).then(|| self.state.volume_node_name(node))
    }

    fn is_stuck(&self) -> bool {
        self.now.since(self.replication.pair.since) >= STUCK_AFTER
    }

    fn follows_switchover(&self) -> bool {
        self.replication.pair.handover.is_some_and(|handover| {
            handover.cause == HandoverCause::Switchover
                && self.now.since(handover.at) < SWITCHOVER_GRACE
        })
    }

    fn forced_promotion(&self) -> Option<String> {
        let risk = self.replication.check_forced_promotion().ok()?;
        Some(format!(
            "start the primary on {} again, or run `optimus db promote {} --force`: {risk}",
            self.replication.primary_node(),
            self.key
        ))
    }

    /// Reports an outage that no automatic failover is about to end.
    fn primary_down(&self) -> Option<Problem> {
        let PairCheck {
            key, replication, ..
        } = *self;
        let pair = replication.pair;
        let cause = replication.why_unsafe()?;
        let primary = replication.primary_node();
        let standby = replication.standby_node()?;
        let node = self.dead_node(pair.primary.node);
        let is_starting =
            self.is_deploying && node.is_none() && replication.running_standby().is_err();
        let summary = match pair.phase {
            PairPhase::Promoting if self.is_stuck() => {
                format!("there is no primary, because a promotion has not finished: {cause}")
            }
            PairPhase::Promoting => return None,
            _ if !pair.health.primary_down || is_starting => return None,
            _ => format!("the primary on {primary} is down, and cannot fail over safely: {cause}"),
        };
        let are_both_lost = node.is_some() && self.dead_node(pair.standby?.node).is_some();
        let next_step = match self.forced_promotion() {
            Some(offer) => offer,
            None if are_both_lost => format!(
                "start {primary} or {standby} again; if neither will return, run `optimus volume move {} --to NODE --from-backup`",
                VolumeKey::of_database(key)?
            ),
            None => format!("check {primary} and {standby}, and read `optimus logs {key}`"),
        };
        Some(Problem {
            node,
            ..Problem::new(codes::PRIMARY_DOWN, Critical, summary, next_step)
        })
    }

    /// Reports a primary that may not commit alone, because its lost standby might have replaced it.
    fn blocked_recovery(&self) -> Option<Problem> {
        let pair = self.replication.pair;
        let standby = pair
            .standby
            .filter(|_| pair.phase == PairPhase::Recovering)?;
        let node = self.dead_node(standby.node)?;
        let risk = self.replication.check_forced_promotion().ok()?;
        let confirm = format!("run `optimus db promote {} --force`: {risk}", self.key);
        let (status, next_step) = if self.state.nodes.contains_key(&standby.node) {
            ("is down", format!("start {node} again, or {confirm}"))
        } else {
            ("was removed", confirm)
        };
        let verb = if pair.behind_since.is_none() {
            "are"
        } else {
            "may be"
        };
        let summary = format!(
            "writes {verb} blocked: the cluster state was restored, and the primary cannot be confirmed because the standby's node {status}"
        );
        Some(Problem {
            node: Some(node),
            ..Problem::new(codes::PRIMARY_DOWN, Critical, summary, next_step)
        })
    }

    fn no_redundancy(&self) -> Option<Problem> {
        let PairCheck {
            key,
            replication,
            is_deploying,
            ..
        } = *self;
        let pair = replication.pair;
        if pair.phase == PairPhase::Starting || (is_deploying && pair.standby.is_none()) {
            return None;
        }
        let summary = format!(
            "the database has no redundancy: {}",
            replication.why_unsafe()?
        );
        let node = pair
            .standby
            .and_then(|standby| self.dead_node(standby.node));
        let has_failed = node.is_some() || pair.health.standby_error.is_some();
        let is_expected = !has_failed
            && match pair.phase {
                PairPhase::Recovering => !self.is_stuck(),
                _ => is_deploying || self.follows_switchover(),
            };
        let next_step = match &node {
            Some(node) => format!("start {node} again; if it stays down, the standby will be rebuilt on another node that can run it"),
            None if pair.standby.is_none() => format!("optimus explain {key}"),
            None => self.forced_promotion().filter(|_| !is_expected).unwrap_or_else(|| {
                format!("the standby catches up automatically; if it does not, read `optimus logs {key}`")
            }),
        };
        let severity = if is_expected { Notice } else { Warning };
        Some(Problem {
            node,
            since: pair.behind_since,
            ..Problem::new(codes::NO_REDUNDANCY, severity, summary, next_step)
        })
    }

    fn primary_error(&self) -> Option<Problem> {
        let error = self.replication.pair.health.primary_error.as_ref()?;
        let summary = format!(
            "the primary on {} reports an error: {error}",
            self.replication.primary_node()
        );
        Some(Problem::new(
            codes::PRIMARY_ERROR,
            Warning,
            summary,
            diagnose_command(self.key),
        ))
    }

    /// Returns the limits of what a failover guarantees.
    fn caveats(&self) -> Vec<Problem> {
        let replication = self.replication;
        let health = &replication.pair.health;
        let mut found = vec![];
        if let Some(summary) = replication.too_few_servers() {
            let severity = if replication.primary_hosts_server() {
                Warning
            } else {
                Notice
            };
            let next_step = "run a server on each of three hosts; see `optimus help setup`";
            found.push(Problem::new(
                codes::TOO_FEW_SERVERS,
                severity,
                summary,
                next_step.into(),
            ));
        }
        if health.has_async_commits {
            let next_step =
                "unless that is intended, remove the setting with `ALTER DATABASE` or `ALTER ROLE`";
            found.push(Problem::new(
                codes::ASYNC_COMMITS,
                Notice,
                ASYNC_COMMITS.into(),
                next_step.into(),
            ));
        }
        if health.has_unsynced_slots {
            let next_step = "on PostgreSQL 17 or later, set `settings.wal_level = \"logical\"` and create the slot with `failover`; \
                otherwise its consumer must copy the data again afterwards";
            found.push(Problem::new(
                codes::UNSYNCED_SLOTS,
                Notice,
                UNSYNCED_SLOTS.into(),
                next_step.into(),
            ));
        }
        if health.has_unlogged_tables {
            let next_step = "to keep a table's rows, run `ALTER TABLE NAME SET LOGGED`";
            found.push(Problem::new(
                codes::UNLOGGED_TABLES,
                Notice,
                UNLOGGED_TABLES.into(),
                next_step.into(),
            ));
        }
        found
    }
}
