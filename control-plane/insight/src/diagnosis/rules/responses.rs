//! Rules for a program that accepts connections, but does not respond or rejects every request.

use optimus_common::metric::Metric;
use optimus_common::model::diagnosis::Cause;
use optimus_common::model::diagnosis::Confidence::{Low, Medium};
use optimus_common::model::diagnosis::EvidenceSource::{Metrics, Status};

use super::environment::pressure_percent;
use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::proof::Proof;
use crate::diagnosis::symptoms::PRESSURE_PERCENT;

fn not_responding(replica: &Replica<'_>) -> Proof {
    let (state, fix) = match replica.usage.typical(Metric::Cpu) {
        _ if replica.is_computing() => (
            "; it keeps using CPU, as in an endless loop or under overload",
            "take a stack dump or CPU profile to find the code that blocks it; more CPU or replicas help only with overload",
        ),
        Some(_) => (
            "; it is idle, as in a deadlock or while waiting for another service",
            "take a stack dump to find the blocked call, and check locks and connection pools; if it is only slow, raise the health check's `timeout`",
        ),
        None => (
            "",
            "take a stack dump to find the blocked call; if it is only slow, raise the health check's `timeout`",
        ),
    };
    let summary = format!("the program accepts connections but does not respond in time{state}");
    let mut proof = Proof::new(Cause::Unknown, Medium, summary, fix)
        .subcause("not_responding")
        .quote(replica.last_lines());
    let pressure = pressure_percent(&replica.host, Metric::PressureCpu);
    if let Some(percent) = pressure.filter(|percent| *percent >= PRESSURE_PERCENT) {
        proof = proof.evidence(
            Metrics,
            format!("the node is also busy: its processes wait for a CPU {percent}% of the time"),
        );
    }

    match replica.usage.typical(Metric::Cpu) {
        Some(used) => proof.evidence(
            Metrics,
            format!(
                "{} uses {used} of {} millicores",
                replica.alloc.name(),
                replica.spec.resources.cpu.0
            ),
        ),
        None => proof,
    }
}

/// A program that is short of CPU still completes some requests. One that has stopped completing any has hung.
pub(super) fn hung(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    if case.traffic.is_served {
        return None;
    }
    if replica.failure.is_none() {
        // The kernel completes a TCP check for a program that has hung, so only the requests show it.
        return (case.traffic.is_slow && case.traffic.error_percent.is_some())
            .then(|| not_responding(replica));
    }
    let has_hung = replica.times_out()
        && replica.has_responded
        && (case.traffic.error_percent.is_some() || replica.is_spinning());
    has_hung.then(|| {
        not_responding(replica).evidence(Status, "the replica passed its health check earlier")
    })
}

pub(super) fn times_out(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let proof = replica.times_out().then(|| not_responding(replica))?;
    Some(if replica.has_responded {
        proof
    } else {
        proof.evidence(
            Status,
            "no earlier response is recorded, so the program may still be starting",
        )
    })
}

/// The confidence is low because the clients may be at fault.
pub(super) fn rejects_requests(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    case.traffic
        .rejected
        .filter(|_| replica.failure.is_none())?;
    let fix = "request the service's URL and read the status: check the allowed host names for 400, credentials for 401 and 403, and the path prefix or document root for 404";
    let proof = Proof::new(
        Cause::Unknown,
        Low,
        "the service is ready, but rejects every request",
        fix,
    );
    Some(
        proof
            .subcause("requests_rejected")
            .quote(replica.last_lines()),
    )
}
