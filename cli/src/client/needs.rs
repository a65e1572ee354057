//! Checks, before anything is uploaded or built, whether the nodes can provide what a deploy needs.

use std::time::Duration;

use optimus_api_types::v1::{DatabaseOffers, DeployRequest, NeedView, NeedsResponse};
use optimus_common::reason::code;
use optimus_common::spec::WorkloadSpec;
use optimus_detect::Detected;

use super::Session;
use super::upload::{self, SourceDirs};
use crate::ui::change_report::warn;
use crate::ui::error::{Exit, Failure, FollowUp};
use crate::ui::next_step::NextStep;
use crate::ui::remote_text::plain_text;

/// Time before a need is checked again. It allows for an agent that is joining, or restarting after an installation.
const GRACE: Duration = Duration::from_secs(3);
const HEADLINE: &str = "cannot check what the nodes provide";

/// Fails if the deploy would fail for a need that no node can meet, and warns of other unmet needs.
///
/// A command that does not wait, or that prints its deployments as JSON, gets only warnings. Its callers expect the
/// deployments to be created. `sources` are those that have yet to be uploaded.
pub async fn check(
    session: &Session,
    request: &DeployRequest,
    sources: Option<&SourceDirs>,
    waits: bool,
) -> Result<(), Failure> {
    if !request.spec.workloads.values().any(may_have_needs) {
        return Ok(());
    }
    let mut request = request.clone();
    if let Some(sources) = sources {
        upload::assume_uploaded(&mut request.spec, sources);
    }
    let request = &request;
    let may_refuse = waits && !session.terminal.json;
    let mut needs = unmet(session, request).await?;
    if may_refuse && needs.iter().any(|need| need.blocks) {
        tokio::time::sleep(GRACE).await;
        needs = unmet(session, request).await?;
    }
    let mut failures = Vec::new();
    for (need, others) in merge(needs) {
        let others = (!others.is_empty()).then(|| format!("also needed by {}", others.join(", ")));
        if !(may_refuse && need.blocks) {
            let others = others.map(|text| format!(" ({text})")).unwrap_or_default();
            let text = format!("{}{others}; {}", need.message, need.hint);
            warn(&session.terminal, &plain_text(&text));
            continue;
        }
        let spec = &request.spec;
        let headline = format!(
            "{}/{} was not deployed. Nothing has changed.",
            spec.project, spec.environment
        );
        let mut failure = Failure::new(Exit::DeploymentFailed, headline)
            .because(need.message)
            .with_code(&code::NO_NODE_FITS);
        failure.follow_up = Some(Box::new(FollowUp {
            log: vec![],
            next: NextStep::Provide(need.detail.fix),
            more: None,
        }));
        failure.detail.extend(others.as_deref().map(plain_text));
        failures.push(failure);
    }
    let last = failures.pop();
    for failure in failures {
        failure.print(&session.terminal);
    }
    last.map_or(Ok(()), Err)
}

fn may_have_needs(spec: &WorkloadSpec) -> bool {
    spec.build.is_some() || spec.container().is_some() || !spec.placement.constraints.is_empty()
}

async fn unmet(session: &Session, request: &DeployRequest) -> Result<Vec<NeedView>, Failure> {
    let client = &session.client;
    let response = client.post::<NeedsResponse>("/v1/needs:check", request, HEADLINE);
    match response.await {
        Ok(response) => Ok(response.value.unmet),
        Err(failure) if failure.exit == Exit::Unreachable => Err(failure),
        // The deploy itself reports any other error.
        Err(_) => Ok(vec![]),
    }
}

/// Returns each distinct need with the other workloads that have it.
fn merge(needs: Vec<NeedView>) -> Vec<(NeedView, Vec<String>)> {
    let mut merged: Vec<(NeedView, Vec<String>)> = Vec::new();
    for need in needs {
        let is_same = |first: &NeedView| {
            (&first.detail.need, &first.hint, first.blocks)
                == (&need.detail.need, &need.hint, need.blocks)
        };
        match merged.iter_mut().find(|(first, _)| is_same(first)) {
            Some((_, others)) => others.push(need.detail.subject),
            None => merged.push((need, vec![])),
        }
    }
    merged
}

/// Gives the detected databases the versions that the cluster can run, and returns the needs of those that it cannot
/// run yet. Without offers, the defaults stay.
pub async fn fit_proposals(session: &Session, detected: &mut Detected) -> Vec<NeedView> {
    if detected.databases.is_empty() && detected.app.is_empty() {
        return vec![];
    }
    let client = &session.client;
    let response = client.get::<DatabaseOffers>("/v1/database-offers", &[], HEADLINE);
    let offers = (response.await).map_or(vec![], |response| response.value.offers);
    let mut unmet = Vec::new();
    for offer in offers {
        let is_valid = offer.engine.parse_version(&offer.version).is_some();
        let is_proposed = is_valid && detected.propose_version(offer.engine, &offer.version);
        unmet.extend(offer.unmet_need.filter(|_| is_proposed));
    }
    unmet
}
