//! The Council of Minds, which turns evidence into recommendations.
//!
//! ```text
//! state, history, findings ──► snapshot ──► proposals ──► votes ──► changes ──► healing ──► outcome
//! ```
//! [`deliberate`] reads only its snapshot, so a stored recommendation can be replayed.
//!
//! A recommendation is tied to a release and not to the workload's revision, because scaling changes the revision without
//! affecting the evidence. The record of failed actions and of the limits that a user chose is separate from the
//! recommendations, which are evicted.

mod changes;
mod facts;
mod minds;
mod outcome;
pub mod outlook;

use optimus_analysis::Sample;
use optimus_api_types::council::CouncilReplay;
use optimus_common::gauge::Gauge;
use optimus_common::model::council::{CouncilSnapshot, CouncilSubject, Outlook};
use optimus_common::model::diagnosis::Finding;
use optimus_common::{Span, Timestamp};
use optimus_core::observation::{Measured, Observation};
use optimus_core::state::{RecommendationRow, State};

pub use self::changes::Changes;
pub use self::minds::deliberate;
pub use self::outcome::measure;
use crate::problems::Health;

const HOUR: Span = Span::secs(3600);
const DAY: Span = Span::secs(86_400);

/// Returns one series for each gauge of a subject, between two times and at the given step.
pub type History<'a> =
    dyn Fn(&Measured, &[Gauge], Timestamp, Timestamp, Span) -> Vec<Vec<Sample>> + 'a;

/// The sources from which snapshots are taken.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    pub state: &'a State,
    pub observation: Option<&'a Observation>,
    pub history: &'a History<'a>,
    pub now: Timestamp,
}

impl Sources<'_> {
    /// Returns a gauge's samples over the last `span`.
    fn series(&self, subject: &Measured, gauge: Gauge, span: Span, step: Span) -> Vec<Sample> {
        (self.history)(subject, &[gauge], self.now - span, self.now, step)
            .pop()
            .unwrap_or_default()
    }
}

/// Takes a snapshot of a subject. `findings` is the diagnosis of a workload.
pub fn snapshot(
    sources: Sources<'_>,
    subject: CouncilSubject,
    findings: Vec<Finding>,
) -> CouncilSnapshot {
    let Sources { state, now, .. } = sources;
    let is_failing = !findings.is_empty()
        && subject
            .workload()
            .is_some_and(|key| Health::new(state, sources.observation, now).is_failing(key));
    let (outlook, workload) = match &subject {
        CouncilSubject::Workload(key) => {
            match facts::of_workload(state, key, findings, is_failing, now) {
                Some(facts) => (outlook::of_workload(sources, key), Some(facts)),
                None => (Outlook::default(), None),
            }
        }
        CouncilSubject::Node(node) => (
            Outlook {
                forecasts: Vec::from_iter(outlook::disk(sources, *node)),
                ..Outlook::default()
            },
            None,
        ),
        CouncilSubject::Cluster => (
            Outlook {
                forecasts: outlook::node_loss(sources),
                ..Outlook::default()
            },
            None,
        ),
    };
    let open = state
        .council
        .rows_of(&subject)
        .filter(|(_, row)| row.is_pending())
        .map(|(_, row)| row.deliberation.topic)
        .collect();
    CouncilSnapshot {
        subject,
        at: now,
        index: state.index,
        weights: state.council.all_weights(),
        open,
        outlook,
        workload,
    }
}

/// Deliberates again on a recommendation's snapshot, and compares the result.
pub fn replay(row: &RecommendationRow) -> CouncilReplay {
    let stored = row.deliberation.clone();
    let replayed = deliberate(&row.snapshot)
        .into_iter()
        .find(|replayed| replayed.topic == stored.topic);
    CouncilReplay {
        identical: replayed.as_ref() == Some(&stored),
        stored,
        replayed,
        snapshot: CouncilSnapshot::clone(&row.snapshot),
    }
}
