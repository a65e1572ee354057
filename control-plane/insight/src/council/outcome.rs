//! Measures whether an applied action had its predicted outcome.

use optimus_common::gauge::Gauge;
use optimus_common::model::council::{CouncilAction, OutcomeCheck, RecommendationStatus};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::deployments::watch::new_crash;
use optimus_core::healing::headroom;
use optimus_core::observation::{Measured, OBSERVATION_INTERVAL};
use optimus_core::state::{Outcome, RecommendationRow};

use super::{Sources, facts};

/// A mean fails its check early only once it covers this time.
const MEAN_SPAN_MIN: Span = Span::secs(300);

/// Returns the outcome of a watched action and its description, once it is known. A failure ends the watch early.
pub fn measure(sources: Sources<'_>, row: &RecommendationRow) -> Option<(Outcome, String)> {
    use DeploymentPhase::{Failed, RolledBack, RollingBack, Succeeded};
    let Sources { state, now, .. } = sources;
    let applied = row
        .applied
        .as_ref()
        .filter(|_| row.status == RecommendationStatus::Watching)?;
    let key = row.snapshot.subject.workload()?;
    // A deployment is dropped from the state only after many later ones.
    let deployment = state.deployments.get(&applied.deployment);
    if let Some(failed) = deployment
        .filter(|row| matches!(row.phase, Failed | RollingBack | RolledBack) && !row.aborted)
    {
        let cause = failed
            .reason
            .as_ref()
            .map(|reason| format!(" ({})", reason.root_cause().code().title))
            .unwrap_or_default();
        return Some((Outcome::Failed, format!("the deployment failed{cause}")));
    }
    let is_cancelled = deployment.is_some_and(|row| row.phase.is_final() && row.phase != Succeeded);
    if is_cancelled
        || state
            .workload(key)
            .is_none_or(|workload| workload.stopped || workload.release != applied.release)
    {
        return Some((
            Outcome::Inconclusive,
            "the workload was changed before the outcome was known".to_owned(),
        ));
    }
    let settled_at = deployment.map_or(Some(applied.at), |row| row.ended_at);
    let watched = settled_at.map_or(Span(0), |at| now.since(at));
    let mut unmeasured = 0;
    for check in &row.deliberation.checks {
        let failure = match *check {
            OutcomeCheck::NoOutOfMemory => {
                // A kill under the old limit can happen until the new one is in effect.
                let Some(CouncilAction::Resize { to, .. }) = row.deliberation.action else {
                    continue;
                };
                let kill = facts::oom_kills(state, key)
                    .into_iter()
                    .find(|kill| kill.at >= applied.at && kill.limit == to.memory_limit);
                kill.map(|kill| format!("a replica ran out of memory at {}", kill.limit.human()))
            }
            OutcomeCheck::NoCrashes => {
                let mut statuses =
                    headroom::replicas(state, key).filter_map(|alloc| alloc.status.as_deref());
                let is_recent =
                    |at: Timestamp| settled_at.is_some_and(|settled_at| at > settled_at);
                let has_crashed = statuses.any(|status| {
                    status
                        .last_exit
                        .as_ref()
                        .is_some_and(|exit| is_recent(exit.at))
                        && new_crash(None, status).is_some()
                });
                has_crashed.then(|| "a replica crashed".to_owned())
            }
            OutcomeCheck::AtMost { .. } if watched < applied.watch.min(MEAN_SPAN_MIN) => None,
            OutcomeCheck::AtMost { metric, percent } => {
                let mean = mean(sources, key, metric, watched);
                unmeasured += usize::from(mean.is_none());
                mean.filter(|mean| *mean > f64::from(percent))
                    .map(|mean| format!("{metric} averaged {}", metric.format(mean)))
            }
        };
        if let Some(failure) = failure {
            return Some((Outcome::Failed, failure));
        }
    }
    (watched >= applied.watch).then(|| match unmeasured < row.deliberation.checks.len() {
        true => (
            Outcome::Succeeded,
            format!("the prediction held for {}", applied.watch),
        ),
        false => (
            Outcome::Inconclusive,
            "no metrics were available".to_owned(),
        ),
    })
}

/// Returns a gauge's mean over the last `span`, without the steps that include time before it.
fn mean(sources: Sources<'_>, key: &WorkloadKey, gauge: Gauge, span: Span) -> Option<f64> {
    let mut samples = sources.series(
        &Measured::Workload(key.clone()),
        gauge,
        span,
        Span::secs(60),
    );
    samples.retain(|sample| sample.at >= (sources.now - span + OBSERVATION_INTERVAL).0);
    (!samples.is_empty())
        .then(|| samples.iter().map(|sample| sample.mean).sum::<f64>() / samples.len() as f64)
}
