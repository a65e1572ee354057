//! Judges a deployed site's response to its own host name. A health check can pass while the program refuses every
//! visitor, because it does not know that name.
//!
//! The request must not change data. Its path is therefore [`optimus_common::first_answer::USER_AGENT`], and a replica gets
//! `GET` only after it has refused `HEAD`.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_api_types::v1::FirstVisit;
use optimus_common::first_answer::Visit;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{DeploymentId, Span, Timestamp};

use crate::ingress;
use crate::state::{Alloc, Deployment, DeploymentTrigger, EventKind, Feature, State};

/// A site is visited within this time after its deployment, or not at all.
const VISITED_WITHIN: Span = Span::secs(10);
/// The pages with which Django, Rails, Vite, webpack, Starlette, Flask and ASP.NET refuse a host, in lowercase.
const REFUSALS: [&str; 8] = [
    "disallowedhost",
    "<h1>bad request (400)</h1>",
    "blocked host",
    "blocked request",
    "invalid host",
    "is not trusted",
    "untrusted host",
    "untrusted domain",
];

/// Where the visit of a deployment goes.
#[derive(Debug, Clone)]
pub struct Target {
    pub replica: Arc<Alloc>,
    /// The port inside the replica.
    pub port: u16,
    pub url: String,
}

/// Returns the target of a deployment that has succeeded and was not visited yet. A request through the ingress would need
/// DNS and a certificate, and would wake a service that has no replica.
fn target(state: &State, row: &Deployment) -> Option<Target> {
    let is_due = row.phase == DeploymentPhase::Succeeded
        && row.visit.is_none()
        && row.trigger != DeploymentTrigger::Scale;
    let spec = &state
        .release(&row.key, row.release)
        .filter(|_| is_due)?
        .spec;
    let name = spec
        .http_port()
        .filter(|_| spec.is_web_service() && state.supports(Feature::Admission))?;
    let replica = (state.allocs_of(&row.key))
        .find(|alloc| alloc.run && alloc.release == row.release && alloc.is_ready())?;
    Some(Target {
        port: replica.inner_port(spec, Some(name.as_str()))?,
        replica: Arc::clone(replica),
        url: ingress::urls_of(state, &row.key).into_iter().next()?,
    })
}

/// Returns the deployments to visit now. The recent events name them, so that a pass does not read every workload.
pub fn due(state: &State, now: Timestamp) -> impl Iterator<Item = (DeploymentId, Target)> {
    let recent =
        (state.events.values().rev()).take_while(move |event| now < event.at + VISITED_WITHIN);
    let subjects: BTreeSet<&str> = (recent
        .filter(|event| event.kind == EventKind::DeploymentEnded))
    .map(|event| event.subject.as_str())
    .collect();
    subjects.into_iter().filter_map(|subject| {
        let mut names = subject.split('/').map(|name| name.parse().ok());
        let key = optimus_common::WorkloadKey {
            project: names.next()??,
            environment: names.next()??,
            workload: names.next()??,
        };
        let id = state.workload(&key)?.deployment?;
        Some((id, target(state, state.deployments.get(&id)?)?))
    })
}

/// Returns whether a refusal can have this status.
pub fn may_refuse(status: u16) -> bool {
    matches!(status, 400 | 403)
}

pub fn judge(status: u16, body: &[u8]) -> Visit {
    let body = String::from_utf8_lossy(body).to_lowercase();
    match may_refuse(status) && REFUSALS.iter().any(|phrase| body.contains(phrase)) {
        true => Visit::Refused { status },
        false => Visit::Answered { status },
    }
}

/// Returns whether a deployment is about to be visited.
pub fn is_pending(state: &State, row: &Deployment, now: Timestamp) -> bool {
    row.ended_at.is_some_and(|at| now < at + VISITED_WITHIN) && target(state, row).is_some()
}

/// Describes the recorded visit of a deployment.
pub fn describe(state: &State, row: &Deployment) -> Option<FirstVisit> {
    let (status, is_refused) = match row.visit? {
        Visit::Unanswered => return Some(FirstVisit::Unknown),
        // Some servers, such as those for WebSockets, answer every plain request with 400.
        Visit::Answered { status: 400 } => (400, false),
        Visit::Answered { status } => return Some(FirstVisit::Answered { status }),
        Visit::Refused { status } => (status, true),
    };
    let url = ingress::urls_of(state, &row.key).into_iter().next()?;
    let host = url.split(['/', ':']).nth(3)?;
    let step = format!("add {host} to the hosts that the program accepts, such as ALLOWED_HOSTS");
    let has_domain = !state
        .release(&row.key, row.release)?
        .spec
        .network
        .domains
        .is_empty();
    Some(match is_refused {
        true => FirstVisit::Refused {
            summary: format!("{url} answers {status}, because the program refuses that host name"),
            next_step: step,
            fails_deploy: row.release == 1 || has_domain,
        },
        false => FirstVisit::Refused {
            summary: format!("{url} answers {status}"),
            next_step: format!("if it should serve a page, {step}"),
            fails_deploy: false,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_page_about_the_host_is_a_refusal() {
        for (status, body, expected) in [
            (400, "<h1>Bad Request (400)</h1><p></p>", true),
            (400, "Invalid host header", true),
            (403, "<h1>Blocked hosts: shop.test</h1>", true),
            (400, "not a websocket handshake", false),
            (403, "log in first", false),
            (404, "invalid host", false),
        ] {
            let is_refused = judge(status, body.as_bytes()) == Visit::Refused { status };
            assert_eq!(is_refused, expected, "{body}");
        }
    }
}
