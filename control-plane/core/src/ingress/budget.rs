//! Keeps default URLs from using up the CA's weekly limit of new certificates per registered domain.
//!
//! Explicit domains and wildcards count against the budget but never wait for it, because only the CA knows the real
//! count. Renewals do neither.

use optimus_api_types::v1::CertificateUsage;
use optimus_common::model::acme::LETS_ENCRYPT_DIRECTORY;
use optimus_common::{Span, Timestamp};

use super::default_hosts::is_default_host;
use super::is_localhost;
use super::orders::is_under;
use crate::future_timestamps::zero_if_future;
use crate::state::{Ingress, StoredCertificate};

const WINDOW: Span = Span::secs(7 * 24 * 3600);
const LETS_ENCRYPT_LIMIT: u32 = 50;
/// One in this many certificates is reserved for explicit domains.
const RESERVE_DIVISOR: u32 = 5;
/// Labels under which country-code registries commonly register names, as in `example.co.uk`.
const REGISTRY_LABELS: [&str; 9] = ["ac", "co", "com", "edu", "gov", "ne", "net", "or", "org"];

/// The budget of the registered domain that contains the base domain.
pub struct CertificateBudget<'s> {
    ingress: &'s Ingress,
    pub usage: CertificateUsage,
}

impl<'s> CertificateBudget<'s> {
    /// Returns `None` if default URLs get no ACME certificates, or if the CA has no known limit.
    pub fn new(ingress: &'s Ingress, now: Timestamp) -> Option<Self> {
        let settings = &ingress.settings;
        let base = settings
            .base_domain
            .as_deref()
            .filter(|base| settings.acme.enabled && !is_localhost(base))?;
        let known_limit =
            (settings.acme.directory == LETS_ENCRYPT_DIRECTORY).then_some(LETS_ENCRYPT_LIMIT);
        let limit = settings.certificate_budget.or(known_limit)?;
        let domain = registered_domain(base);
        let is_from_other_ca =
            |host: &str| ingress.acme_certificates.contains_key(host) && !is_renewal(ingress, host);
        let mut times: Vec<Timestamp> = ingress
            .first_issued
            .iter()
            .filter(|(host, at)| {
                is_recent(**at, now) && is_under(host, domain) && !is_from_other_ca(host)
            })
            .map(|(_, at)| *at)
            .collect();
        times.sort_unstable();
        let reserve = limit / RESERVE_DIVISOR;
        let excess = times.len().checked_sub((limit - reserve) as usize);
        let usage = CertificateUsage {
            registered_domain: domain.to_owned(),
            used: times.len() as u32,
            limit,
            reserve,
            exhausted_until: excess
                .and_then(|excess| times.get(excess))
                .map(|at| *at + WINDOW),
        };
        Some(CertificateBudget { ingress, usage })
    }

    /// Counts an order that is in progress or about to start. Returns `false` instead if the order must wait.
    pub fn admit(&mut self, host: &str) -> bool {
        if self.must_wait(host) {
            return false;
        }
        let is_counted =
            is_under(host, &self.usage.registered_domain) && !is_renewal(self.ingress, host);
        self.usage.used += u32::from(is_counted);
        true
    }

    /// Explains why a host that needs a certificate of its own cannot order it yet.
    pub fn wait_reason(&self, host: &str) -> Option<String> {
        let CertificateUsage {
            registered_domain,
            used,
            limit,
            reserve,
            exhausted_until,
        } = &self.usage;
        let until = exhausted_until.filter(|_| self.must_wait(host))?;
        Some(format!(
            "{registered_domain} has used {used} of its {limit} new certificates a week, with {reserve} reserved for explicit domains; default URLs wait until {until}"
        ))
    }

    fn must_wait(&self, host: &str) -> bool {
        self.usage.used >= self.usage.limit - self.usage.reserve
            && is_default_host(&self.ingress.settings, host)
            && !is_renewal(self.ingress, host)
    }
}

/// Records a certificate that is about to be stored, unless it is a renewal, and drops the records that have expired.
pub(crate) fn record_issuance(
    ingress: &mut Ingress,
    host: &str,
    certificate: &StoredCertificate,
    now: Timestamp,
) {
    let recent = ingress
        .first_issued
        .iter()
        .filter(|(_, at)| is_recent(**at, now));
    ingress.first_issued = recent.map(|(host, at)| (host.clone(), *at)).collect();
    let previous = ingress.acme_certificates.get(host);
    if previous.is_none_or(|previous| previous.directory != certificate.directory) {
        ingress.first_issued.insert(host.to_owned(), now);
    }
}

fn is_recent(at: Timestamp, now: Timestamp) -> bool {
    now.since(zero_if_future(at, now)) < WINDOW
}

fn is_renewal(ingress: &Ingress, host: &str) -> bool {
    let directory = Some(&ingress.settings.acme.directory);
    ingress
        .acme_certificates
        .get(host)
        .is_some_and(|held| held.directory.as_ref() == directory)
}

/// Approximates the Public Suffix List. Under a suffix that it misses, unrelated domains share one budget.
fn registered_domain(host: &str) -> &str {
    let mut labels = host.rsplit('.');
    let is_country = labels.next().is_some_and(|last| last.len() == 2);
    let is_registry = labels
        .next()
        .is_some_and(|label| REGISTRY_LABELS.contains(&label));
    let suffix_labels = if is_country && is_registry { 2 } else { 1 };
    host.rmatch_indices('.')
        .nth(suffix_labels)
        .map_or(host, |(dot, _)| &host[dot + 1..])
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const START: Timestamp = Timestamp(1_800_000_000_000);

    fn issue(ingress: &mut Ingress, host: &str, at: Timestamp) {
        let certificate = StoredCertificate {
            chain: vec![],
            key_sealed: vec![],
            hosts: vec![host.to_owned()],
            issuer: String::new(),
            not_before: at,
            not_after: at + WINDOW + WINDOW,
            directory: Some(ingress.settings.acme.directory.clone()),
        };
        record_issuance(ingress, host, &certificate, at);
        ingress
            .acme_certificates
            .insert(host.to_owned(), Arc::new(certificate));
    }

    #[test]
    fn default_urls_leave_a_reserve_and_resume_after_a_week() {
        let preview = |number: u64| format!("web.pr-{number}.shop.apps.acme.co.uk");
        let mut ingress = Ingress::default();
        ingress.settings.base_domain = Some("apps.acme.co.uk".into());
        issue(&mut ingress, "other.co.uk", START);
        issue(&mut ingress, "acme.co.uk", START);
        for number in 1..40 {
            issue(&mut ingress, &preview(number), START + Span::secs(number));
        }
        let now = START + Span::secs(100);
        issue(&mut ingress, "acme.co.uk", now);

        let mut budget = CertificateBudget::new(&ingress, now).unwrap();
        assert_eq!(budget.usage.used, 40);
        assert_eq!(budget.usage.exhausted_until, Some(START + WINDOW));
        assert!(!budget.admit(&preview(40)));
        for host in [preview(1).as_str(), "shop.acme.co.uk", "*.apps.acme.co.uk"] {
            assert!(budget.admit(host), "{host}");
        }

        let mut budget = CertificateBudget::new(&ingress, START + WINDOW).unwrap();
        assert!(budget.admit(&preview(40)));
        assert!(!budget.admit(&preview(41)));

        ingress.settings.acme.directory = "https://ca.test/directory".into();
        assert!(CertificateBudget::new(&ingress, now).is_none());
        ingress.settings.certificate_budget = Some(5);
        assert_eq!(CertificateBudget::new(&ingress, now).unwrap().usage.used, 0);
    }
}
