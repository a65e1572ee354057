//! Detects certificates that are about to expire or cannot be obtained.

use std::collections::BTreeMap;

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::ingress::budget::CertificateBudget;
use optimus_core::ingress::{CertificateLookup, base_wildcard, hosts};
use optimus_core::state::{State, StoredCertificate};

use super::codes;

/// A certificate is expiring within this time of its end, or within a sixth of its lifetime if that is shorter. ACME
/// renewal begins twice as early.
const CERTIFICATE_WARNING: Span = Span::secs(14 * 24 * 3600);

/// Returns the problems of the certificates of served hosts, by workload. `None` stands for the API domain and
/// the base domain's wildcard.
pub(super) fn problems(
    state: &State,
    now: Timestamp,
) -> BTreeMap<Option<WorkloadKey>, Vec<Problem>> {
    let ingress = &state.ingress;
    let is_expiring = |certificate: &StoredCertificate| {
        let lifetime = certificate.not_after.since(certificate.not_before);
        certificate.not_after.since(now) <= CERTIFICATE_WARNING.min(Span(lifetime.0 / 6))
    };
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut certificates = ingress
        .certificates
        .values()
        .chain(ingress.acme_certificates.values());
    let exhausted = CertificateBudget::new(ingress, now)
        .filter(|budget| budget.usage.exhausted_until.is_some());
    // Listing the hosts is slow, and rarely needed.
    if exhausted.is_none()
        && !certificates.any(|row| is_expiring(row))
        && ingress.orders.values().all(|order| order.failures == 0)
    {
        return found;
    }
    let lookup = CertificateLookup::new(state, now);
    let wildcard = base_wildcard(&ingress.settings).map(|host| (host, None));
    for (host, owner) in hosts(state).into_iter().chain(wildcard) {
        if let Some(reason) = exhausted
            .as_ref()
            .and_then(|budget| budget.wait_reason(&lookup.ordered_name(&host)))
            && lookup.served(&host).is_none()
        {
            found
                .entry(owner)
                .or_default()
                .push(budget_problem(&host, reason));
            continue;
        }
        let expiry = lookup
            .served(&host)
            .filter(|(_, row)| is_expiring(row))
            .map(|(_, row)| row.not_after);
        let failed_order = ingress
            .orders
            .get(&lookup.ordered_name(&host))
            .filter(|order| {
                order.failures > 0
                    && ingress.settings.acme.enabled
                    && lookup.valid_supplied(&host).is_none()
            });
        let (code, severity, status) = match (expiry, failed_order) {
            (Some(at), _) if at <= now => (
                codes::CERTIFICATE_EXPIRING,
                ProblemSeverity::Critical,
                format!("expired at {at}"),
            ),
            (Some(at), _) => (
                codes::CERTIFICATE_EXPIRING,
                ProblemSeverity::Warning,
                format!("expires at {at}"),
            ),
            (None, Some(_)) => (
                codes::CERTIFICATE_FAILED,
                ProblemSeverity::Warning,
                "could not be issued".to_owned(),
            ),
            (None, None) => continue,
        };
        let mut problem = Problem::new(
            code,
            severity,
            format!("the certificate of {host} {status}"),
            format!("optimus domains show {host}"),
        );
        problem
            .evidence
            .extend(failed_order.and_then(|order| order.last_error.clone()));
        found.entry(owner).or_default().push(problem);
    }
    found
}

fn budget_problem(host: &str, reason: String) -> Problem {
    let mut problem = Problem::new(
        codes::CERTIFICATE_BUDGET,
        ProblemSeverity::Warning,
        format!("{host} has no certificate, because the weekly certificate budget is used up"),
        "get a wildcard certificate for the base domain, and run `optimus domains set --flat-urls on`".into(),
    );
    problem.evidence.push(reason);
    problem
}
