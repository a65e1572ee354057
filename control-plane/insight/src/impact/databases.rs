//! Judges a database with a standby.

use optimus_api_types::v1::ImpactOutcome::Down;
use optimus_api_types::v1::{ImpactDataLoss, ImpactKind};
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::Engine;
use optimus_common::{Span, WorkloadKey};
use optimus_core::replication::{ASYNC_COMMITS, Replication, UNLOGGED_TABLES, UNSYNCED_SLOTS};

use super::data::{self, LostData};
use super::simulation::Loss;
use super::{Finding, Verdict};

/// Time to promote a standby or to release a primary from it, with an allowance for the election of a leader.
const ROLE_CHANGE: Span = Span::secs(15);

pub(super) fn may_have_standby(spec: &WorkloadSpec) -> bool {
    let database = spec.database.as_ref();
    database.is_some_and(|database| database.engine == Engine::Postgres)
}

pub(super) fn finding(
    loss: &Loss<'_>,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    replication: Replication<'_>,
) -> Option<Finding> {
    let pair = replication.pair;
    let node = loss.node()?;
    if pair.primary.node != node {
        pair.standby.filter(|standby| standby.node == node)?;
        return Some(lost_standby(loss, replication).of(ImpactKind::Database, key));
    }
    let (verdict, lost_data) = match (replication.why_unsafe(), loss.why_frozen()) {
        (Some(cause), _) => (
            Verdict::new(Down, format!("it cannot fail over: {cause}"))
                .remedy("wait until `optimus db` shows the standby as in sync"),
            lagging_data(loss, replication).or_else(|| data::of_workload(loss, key, spec)),
        ),
        (None, Some((cause, remedy))) => (
            Verdict::new(Down, format!("it cannot fail over: {cause}")).remedy(remedy),
            unreplicated_data(replication),
        ),
        (None, None) => {
            let standby = replication.standby_node()?;
            let detail = format!("the standby on {standby} is promoted");
            (
                Verdict::pauses(ROLE_CHANGE, detail),
                unreplicated_data(replication),
            )
        }
    };
    Some(
        verdict
            .of(ImpactKind::Database, key)
            .with_data_loss(lost_data),
    )
}

fn lost_standby(loss: &Loss<'_>, replication: Replication<'_>) -> Verdict {
    let primary = replication.primary_node();
    match loss.why_frozen() {
        _ if replication.pair.health.primary_down => {
            Verdict::new(Down, format!("its primary on {primary} is already down"))
        }
        Some((cause, remedy)) => {
            Verdict::new(Down, format!("commits wait for the lost standby: {cause}")).remedy(remedy)
        }
        None => Verdict::pauses(
            ROLE_CHANGE,
            format!("commits wait until the primary on {primary} continues without its standby"),
        ),
    }
}

/// Describes the commits that a standby lacks since it fell behind.
fn lagging_data(loss: &Loss<'_>, replication: Replication<'_>) -> Option<LostData> {
    replication.running_standby().ok()?;
    let pair = replication.pair;
    let since = pair
        .behind_since
        .filter(|_| pair.health.standby_error.is_none())?;
    Some(LostData {
        extent: ImpactDataLoss::Recent,
        window: Some(loss.detected_at().since(since)),
        detail: "a forced promotion loses the commits that the standby lacks".to_owned(),
        remedy: None,
    })
}

/// Describes what even a standby that is in sync does not have.
fn unreplicated_data(replication: Replication<'_>) -> Option<LostData> {
    let health = &replication.pair.health;
    let gaps = [
        (health.has_async_commits, ASYNC_COMMITS),
        (health.has_unlogged_tables, UNLOGGED_TABLES),
        (health.has_unsynced_slots, UNSYNCED_SLOTS),
    ];
    let found: Vec<&str> = gaps
        .into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
        .collect();
    (!found.is_empty()).then(|| LostData {
        extent: ImpactDataLoss::Recent,
        window: None,
        detail: found.join("; "),
        remedy: None,
    })
}
