//! Decides which ACME orders to start, and when to retry them.
//!
//! Every decision is derived from the replicated state, so a new leader keeps the backoff and the rate limits.

use std::collections::BTreeSet;

use optimus_common::backoff::Backoff;
use optimus_common::model::acme::AcmeChallengeType;
use optimus_common::{Span, Timestamp};

use super::budget::CertificateBudget;
use super::{CertificateLookup, base_wildcard, hosts, is_ingress_node, is_orderable};
use crate::endpoints::{PROXY_ROUTER_PREFIX, ROUTER_TIMEOUT};
use crate::future_timestamps::zero_if_future;
use crate::state::{AcmeOrder, AcmeSettings, Ingress, IngressChange, State, StoredCertificate};

/// Maximum number of orders in progress.
pub const CONCURRENT_ORDERS_MAX: usize = 4;
/// Maximum number of hosts in each list of one cleanup change.
const CLEANUP_MAX: usize = 100;
const HOUR: u64 = 3600;
/// The delay after the first failure. It quadruples with each further one, which allows four attempts in an hour.
/// Let's Encrypt allows five failed validations per host and hour.
const BACKOFF_MIN: Span = Span::secs(60);
const BACKOFF_MAX: Span = Span::secs(6 * HOUR);
const BACKOFF: Backoff =
    Backoff::new(BACKOFF_MIN.as_duration(), BACKOFF_MAX.as_duration()).with_factor(4);
/// The delay after a rate limit error that has no `Retry-After`.
pub const RATE_LIMIT_DELAY: Span = Span::secs(HOUR);
/// The longest `Retry-After` that is honoured. Let's Encrypt's longest limits cover a week.
const RETRY_AFTER_MAX: Span = Span::secs(7 * 24 * HOUR);
/// Let's Encrypt allows 300 orders per account in [`ORDER_WINDOW`]. The margin is for orders that left no trace.
const ORDER_BUDGET: usize = 280;
const ORDER_WINDOW: Span = Span::secs(3 * HOUR);
/// Let's Encrypt sets `not_before` this long before the time of issue.
const BACKDATING: Span = Span::secs(HOUR);
/// Retention of an unused host's failures, so that deploying it again does not reset its backoff.
const FAILURES_KEPT: Span = Span::secs(24 * HOUR);
/// Domains for which no public CA issues certificates.
const RESERVED: [&str; 13] = [
    "alt",
    "arpa",
    "corp",
    "example",
    "example.com",
    "example.net",
    "example.org",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "test",
];

/// A way to prove control of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validation {
    Http01,
    TlsAlpn01,
    Dns01,
}

/// The leader's next steps.
#[derive(Debug, Default, PartialEq)]
pub struct OrderPlan {
    /// The hosts to order certificates for.
    pub start: Vec<(String, Validation)>,
    /// Changes that remove abandoned challenges and the state of unused hosts.
    pub cleanup: Vec<IngressChange>,
    /// The next time at which an order becomes due.
    pub next_due: Option<Timestamp>,
}

/// Plans the next orders. `running` holds the hosts whose orders this leader is working on.
pub fn plan(state: &State, running: &BTreeSet<String>, now: Timestamp) -> OrderPlan {
    let nodes = state
        .nodes
        .values()
        .filter(|node| node.up && is_ingress_node(state, node));
    let proxies: Vec<_> = nodes.filter_map(|node| node.facts.proxy.as_ref()).collect();
    let http = proxies
        .iter()
        .any(|proxy| proxy.http_port.is_some())
        .then_some(Validation::Http01);
    let tls = proxies
        .iter()
        .any(|proxy| proxy.https_port.is_some())
        .then_some(Validation::TlsAlpn01);
    let available: Vec<_> = http.into_iter().chain(tls).collect();
    plan_for(
        state,
        &hosts(state).into_keys().collect(),
        &available,
        running,
        now,
    )
}

fn plan_for(
    state: &State,
    hosts: &BTreeSet<String>,
    available: &[Validation],
    running: &BTreeSet<String>,
    now: Timestamp,
) -> OrderPlan {
    let ingress = &*state.ingress;
    let settings = &state.ingress.settings.acme;
    let lookup = CertificateLookup::new(state, now);
    let names = hosts.iter().map(|host| lookup.ordered_name(host));
    let hosts: &BTreeSet<String> = &names.chain(base_wildcard(&ingress.settings)).collect();
    let can_order = |host: &str| {
        settings.enabled && is_orderable(settings, host) && !is_reserved(settings, host)
    };
    let needs_certificate = |host: &str| {
        hosts.contains(host) && can_order(host) && lookup.valid_supplied(host).is_none()
    };

    let mut plan = OrderPlan::default();
    let mut due = Vec::new();
    for host in hosts
        .iter()
        .filter(|host| needs_certificate(host) && !running.contains(*host))
    {
        let order = ingress.orders.get(host);
        let certificate = ingress.acme_certificates.get(host);
        let failures = order.map_or(0, |order| order.failures);
        let at = due_at(order, scheduled_renewal(ingress, host), now);
        let challenge = if host.starts_with('*') {
            AcmeChallengeType::Dns01
        } else {
            settings.challenge
        };
        if at > now {
            plan.next_due = Some(plan.next_due.map_or(at, |next| next.min(at)));
        } else if let Some(validation) = choose_validation(challenge, failures, available) {
            // Requests come first, then renewals, so that failing new hosts cannot make a certificate expire.
            due.push((
                (
                    !order.is_some_and(|order| order.renew_requested),
                    certificate.is_none(),
                    failures,
                ),
                host,
                validation,
            ));
        }
    }
    due.sort_by_key(|(priority, ..)| *priority);
    if let Some(mut weekly) = CertificateBudget::new(ingress, now) {
        for host in running {
            weekly.admit(host);
        }
        due.retain(|(_, host, _)| weekly.admit(host));
    }
    let budget = if is_lets_encrypt(settings) {
        ORDER_BUDGET.saturating_sub(recent_orders(ingress, now))
    } else {
        usize::MAX
    };
    let capacity = CONCURRENT_ORDERS_MAX
        .min(budget)
        .saturating_sub(running.len());
    plan.start = due
        .into_iter()
        .take(capacity)
        .map(|(_, host, validation)| (host.clone(), validation))
        .collect();

    let is_idle = |host: &String| {
        !running.contains(host) && !plan.start.iter().any(|(started, _)| started == host)
    };
    let idle = || ingress.orders.iter().filter(|(host, _)| is_idle(host));
    let abandoned = idle()
        .filter(|(_, order)| order.challenge.is_some())
        .take(CLEANUP_MAX);
    let mut cleanup: Vec<_> = abandoned
        .map(|(host, _)| IngressChange::ClearChallenge { host: host.clone() })
        .collect();
    let is_old = |order: &AcmeOrder| {
        order
            .next_attempt
            .or(order.last_attempt)
            .is_none_or(|at| now.since(at) >= FAILURES_KEPT)
    };
    let orders = idle().filter(|(host, order)| !needs_certificate(host) && is_old(order));
    let orders: Vec<_> = orders
        .take(CLEANUP_MAX)
        .map(|(host, _)| host.clone())
        .collect();
    // An unused certificate is kept until it expires, because Let's Encrypt issues only five per host and week.
    let certificates = ingress
        .acme_certificates
        .iter()
        .filter(|(host, held)| held.not_after <= now && !hosts.contains(*host));
    let certificates: Vec<_> = certificates
        .take(CLEANUP_MAX)
        .map(|(host, _)| host.clone())
        .collect();
    if !orders.is_empty() || !certificates.is_empty() {
        cleanup.push(IngressChange::Forget {
            orders,
            certificates,
        });
    }
    OrderPlan { cleanup, ..plan }
}

/// Whether the CA is Let's Encrypt and `host` is not a public name.
pub fn is_reserved(settings: &AcmeSettings, host: &str) -> bool {
    is_lets_encrypt(settings)
        && (!host.contains('.') || RESERVED.iter().any(|domain| is_under(host, domain)))
}

pub(super) fn is_under(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn is_lets_encrypt(settings: &AcmeSettings) -> bool {
    settings
        .directory
        .split('/')
        .nth(2)
        .is_some_and(|host| is_under(host, "letsencrypt.org"))
}

/// Returns the time at which two thirds of a certificate's lifetime have passed.
pub fn renewal_time(not_before: Timestamp, not_after: Timestamp) -> Timestamp {
    not_before + Span(not_after.since(not_before).0 / 3 * 2)
}

/// Returns the time at which a host's ACME certificate is renewed. There is none for a certificate from another CA,
/// such as a staging directory, which is replaced immediately.
pub fn scheduled_renewal(ingress: &Ingress, host: &str) -> Option<Timestamp> {
    let certificate = ingress.acme_certificates.get(host)?;
    if certificate.directory.as_ref() != Some(&ingress.settings.acme.directory) {
        return None;
    }
    let suggested = ingress.suggested_renewals.get(host).copied();
    Some(suggested.unwrap_or_else(|| renewal_time(certificate.not_before, certificate.not_after)))
}

/// Picks a time in the CA's suggested window (RFC 9773). Every leader picks the same one, and it leaves a fifth of the
/// lifetime for retries. Returns `None` for an empty window.
pub fn time_in_window(
    certificate: &StoredCertificate,
    start: Timestamp,
    end: Timestamp,
) -> Option<Timestamp> {
    let seed = u64::from_str_radix(&certificate.fingerprint(), 16).ok()?;
    let offset = Span(seed.checked_rem(end.since(start).0)?);
    let reserve = Span(certificate.not_after.since(certificate.not_before).0 / 5);
    Some((start + offset).min(certificate.not_after - reserve))
}

fn due_at(order: Option<&AcmeOrder>, renewal: Option<Timestamp>, now: Timestamp) -> Timestamp {
    if order.is_some_and(|order| order.renew_requested) {
        return now;
    }
    let renewal = renewal.unwrap_or(now);
    // A backoff beyond the maximum was set by a leader whose clock was ahead.
    let backoff = order
        .and_then(|order| order.next_attempt)
        .filter(|at| at.since(now) <= RETRY_AFTER_MAX);
    renewal.max(backoff.unwrap_or(now))
}

/// In `auto`, the types alternate after each failure, because a firewall or CDN often blocks only one of them.
fn choose_validation(
    setting: AcmeChallengeType,
    failures: u32,
    available: &[Validation],
) -> Option<Validation> {
    let preferred: &[Validation] = match setting {
        AcmeChallengeType::Dns01 => return Some(Validation::Dns01),
        AcmeChallengeType::Http01 => &[Validation::Http01],
        AcmeChallengeType::TlsAlpn01 => &[Validation::TlsAlpn01],
        AcmeChallengeType::Auto if failures.is_multiple_of(2) => {
            &[Validation::Http01, Validation::TlsAlpn01]
        }
        AcmeChallengeType::Auto => &[Validation::TlsAlpn01, Validation::Http01],
    };
    preferred
        .iter()
        .copied()
        .find(|validation| available.contains(validation))
}

/// Returns the delay after a host's `failures`th consecutive failure. `retry_after` is the delay that the CA requested.
pub fn backoff(failures: u32, retry_after: Option<Span>) -> Span {
    let own = Span::from(BACKOFF.delay(failures.saturating_sub(1)));
    own.max(retry_after.unwrap_or(own).min(RETRY_AFTER_MAX))
}

/// Estimates the number of orders in the last [`ORDER_WINDOW`]. Earlier attempts are inferred from the backoff.
fn recent_orders(ingress: &Ingress, now: Timestamp) -> usize {
    let is_recent = |at: Timestamp| now.since(zero_if_future(at, now)) < ORDER_WINDOW;
    let issued = ingress
        .acme_certificates
        .values()
        .filter(|certificate| is_recent((certificate.not_before + BACKDATING).min(now)));
    let failed = ingress.orders.values().map(|order| {
        let previous = |&(at, failures): &(Timestamp, u32)| {
            (failures > 1).then(|| (at - backoff(failures - 1, None), failures - 1))
        };
        std::iter::successors(order.last_attempt.map(|at| (at, order.failures)), previous)
            .take_while(|(at, _)| is_recent(*at))
            .count()
    });
    issued.count() + failed.sum::<usize>()
}

/// Whether the proxies have acknowledged a routing table that contains the challenge of `host`.
pub fn is_challenge_served(state: &State, host: &str, now: Timestamp) -> bool {
    let Some(challenge) = state
        .ingress
        .orders
        .get(host)
        .and_then(|order| order.challenge.as_ref())
    else {
        return false;
    };
    let proxies = state
        .routers
        .iter()
        .filter(|(name, _)| name.starts_with(PROXY_ROUTER_PREFIX))
        .map(|(_, row)| row);
    let live = proxies.filter(|row| now.since(zero_if_future(row.acked_at, now)) < ROUTER_TIMEOUT);
    live.map(|row| row.generation)
        .min()
        .is_some_and(|generation| generation >= challenge.index)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_common::Name;

    use super::Validation::{Http01, TlsAlpn01};
    use super::*;
    use crate::state::{PendingChallenge, RouterRow};

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const HOST: &str = "shop.acme.dev";

    fn days(n: u64) -> Span {
        Span::secs(n * 24 * HOUR)
    }

    fn names(hosts: &[&str]) -> BTreeSet<String> {
        hosts.iter().map(|host| (*host).to_owned()).collect()
    }

    /// Returns a 90-day certificate from the default directory.
    fn certificate(host: &str, age: Span) -> Arc<StoredCertificate> {
        let hosts = vec![host.to_owned()];
        let not_before = NOW - age;
        let directory = Some(AcmeSettings::default().directory);
        let not_after = not_before + days(90);
        Arc::new(StoredCertificate {
            chain: vec![],
            key_sealed: vec![],
            hosts,
            issuer: String::new(),
            not_before,
            not_after,
            directory,
        })
    }

    fn failed(failures: u32, at: Timestamp) -> AcmeOrder {
        AcmeOrder {
            failures,
            last_attempt: Some(at),
            next_attempt: Some(at + backoff(failures, None)),
            ..AcmeOrder::default()
        }
    }

    fn with_challenge(index: u64) -> AcmeOrder {
        let challenge = Some(PendingChallenge {
            token: "t".into(),
            key_authorization: "t.k".into(),
            index,
        });
        AcmeOrder {
            challenge,
            last_attempt: Some(NOW),
            ..AcmeOrder::default()
        }
    }

    fn state_with(ingress: &Ingress) -> State {
        State {
            ingress: Arc::new(ingress.clone()),
            ..State::default()
        }
    }

    fn planned(ingress: &Ingress, hosts: &[&str]) -> OrderPlan {
        plan_for(
            &state_with(ingress),
            &names(hosts),
            &[Http01, TlsAlpn01],
            &BTreeSet::new(),
            NOW,
        )
    }

    fn started(ingress: &Ingress, hosts: &[&str]) -> Vec<String> {
        planned(ingress, hosts)
            .start
            .into_iter()
            .map(|(host, _)| host)
            .collect()
    }

    #[test]
    fn only_hosts_that_the_ca_can_validate_are_ordered() {
        let mut ingress = Ingress::default();
        let hosts = [
            "*.acme.dev",
            "a.localhost",
            "localhost",
            "db.internal",
            "shop.example.com",
            "myexample.com",
        ];
        assert_eq!(started(&ingress, &hosts), ["myexample.com"]);
        ingress.settings.acme.directory = "https://ca.internal/directory".into();
        assert_eq!(
            started(&ingress, &hosts),
            ["db.internal", "myexample.com", "shop.example.com"]
        );
        ingress.settings.acme.enabled = false;
        assert!(started(&ingress, &hosts).is_empty());
    }

    #[test]
    fn supplied_certificate_replaces_orders_while_it_is_valid() {
        let mut ingress = Ingress::default();
        let hosts = ["a.b.acme.dev", "acme.dev", HOST];
        ingress.certificates.insert(
            Name::new("own").unwrap(),
            certificate("*.acme.dev", days(89)),
        );
        assert_eq!(started(&ingress, &hosts), hosts[..2]);
        ingress.certificates.insert(
            Name::new("own").unwrap(),
            certificate("*.acme.dev", days(90)),
        );
        assert_eq!(started(&ingress, &hosts), hosts);
    }

    #[test]
    fn renewal_is_due_at_two_thirds_on_request_or_for_a_new_directory() {
        let mut ingress = Ingress::default();
        ingress
            .acme_certificates
            .insert(HOST.into(), certificate(HOST, days(60)));
        assert_eq!(started(&ingress, &[HOST]), [HOST]);
        ingress
            .acme_certificates
            .insert(HOST.into(), certificate(HOST, days(59)));
        assert_eq!(
            planned(&ingress, &[HOST]),
            OrderPlan {
                next_due: Some(NOW + days(1)),
                ..OrderPlan::default()
            }
        );
        let mut requested = ingress.clone();
        requested.orders.insert(
            HOST.into(),
            AcmeOrder {
                renew_requested: true,
                ..failed(3, NOW)
            },
        );
        assert_eq!(started(&requested, &[HOST]), [HOST]);
        ingress.settings.acme.directory = "https://ca.internal/directory".into();
        assert_eq!(started(&ingress, &[HOST]), [HOST]);
    }

    #[test]
    fn backoff_stays_below_five_attempts_an_hour_and_honours_the_ca() {
        assert!(
            (1..=4)
                .map(|failures| backoff(failures, None).0)
                .sum::<u64>()
                > Span::secs(HOUR).0
        );
        assert_eq!(backoff(u32::MAX, None), BACKOFF_MAX);
        assert_eq!(backoff(1, Some(days(2))), days(2));
        assert_eq!(backoff(1, Some(days(99))), RETRY_AFTER_MAX);
        let mut ingress = Ingress::default();
        ingress.orders.insert(HOST.into(), failed(1, NOW));
        assert_eq!(
            planned(&ingress, &[HOST]),
            OrderPlan {
                next_due: Some(NOW + BACKOFF_MIN),
                ..OrderPlan::default()
            }
        );
        ingress
            .orders
            .insert(HOST.into(), failed(1, NOW - BACKOFF_MIN));
        assert_eq!(
            planned(&ingress, &[HOST]).start,
            [(HOST.to_owned(), TlsAlpn01)]
        );
    }

    #[test]
    fn wildcard_replaces_orders_but_not_renewals_until_it_is_issued() {
        let mut ingress = Ingress::default();
        ingress.settings.base_domain = Some("acme.dev".into());
        ingress.settings.acme.dns = serde_json::from_str(r#"{"provider": "Cloudflare"}"#).unwrap();
        assert_eq!(
            planned(&ingress, &[]).start,
            [("*.acme.dev".to_owned(), Validation::Dns01)]
        );
        ingress
            .acme_certificates
            .insert(HOST.into(), certificate(HOST, days(70)));
        let hosts = [HOST, "new.acme.dev", "a.b.acme.dev"];
        assert_eq!(
            started(&ingress, &hosts),
            [HOST, "*.acme.dev", "a.b.acme.dev"]
        );
        ingress
            .acme_certificates
            .insert("*.acme.dev".into(), certificate("*.acme.dev", days(1)));
        assert_eq!(started(&ingress, &hosts), ["a.b.acme.dev"]);
        let state = state_with(&ingress);
        assert_eq!(
            CertificateLookup::new(&state, NOW).served(HOST).unwrap().0,
            "acme:*.acme.dev"
        );
        ingress.settings.acme.dns = None;
        assert_eq!(
            started(&ingress, &hosts),
            [HOST, "a.b.acme.dev", "new.acme.dev"]
        );
    }

    #[test]
    fn suggested_window_is_followed_unless_it_is_empty_or_too_late() {
        let held = certificate(HOST, days(0));
        let pick = |start, end| time_in_window(&held, NOW + days(start), NOW + days(end));
        assert!((NOW + days(3)..NOW + days(4)).contains(&pick(3, 4).unwrap()));
        assert_eq!(pick(4, 3), None);
        assert_eq!(pick(95, 96), Some(NOW + days(72)));
    }

    #[test]
    fn validation_needs_an_open_port() {
        assert_eq!(
            choose_validation(AcmeChallengeType::Auto, 2, &[Http01, TlsAlpn01]),
            Some(Http01)
        );
        assert_eq!(
            choose_validation(AcmeChallengeType::Auto, 0, &[TlsAlpn01]),
            Some(TlsAlpn01)
        );
        assert_eq!(choose_validation(AcmeChallengeType::Auto, 0, &[]), None);
        assert_eq!(
            choose_validation(AcmeChallengeType::Http01, 1, &[TlsAlpn01]),
            None
        );
    }

    #[test]
    fn concurrency_and_the_account_budget_limit_orders_and_renewals_come_first() {
        let mut ingress = Ingress::default();
        let hosts = ["a.dev", "b.dev", "c.dev", "d.dev", "e.dev", HOST];
        ingress
            .acme_certificates
            .insert(HOST.into(), certificate(HOST, days(70)));
        assert_eq!(started(&ingress, &hosts), [HOST, "a.dev", "b.dev", "c.dev"]);
        let running = names(&["a.dev", "b.dev", HOST]);
        assert_eq!(
            plan_for(
                &state_with(&ingress),
                &names(&hosts),
                &[Http01],
                &running,
                NOW
            )
            .start,
            [("c.dev".to_owned(), Http01)]
        );

        // The last five attempts of this host fit into the window.
        ingress.orders.insert("failing.dev".into(), failed(5, NOW));
        for n in 0..ORDER_BUDGET - 6 {
            ingress
                .acme_certificates
                .insert(format!("{n}.dev"), certificate("", BACKDATING));
        }
        assert_eq!(started(&ingress, &hosts), [HOST]);
        assert_eq!(recent_orders(&ingress, NOW + ORDER_WINDOW), 0);
    }

    #[test]
    fn interrupted_order_is_restarted_and_unused_state_is_removed() {
        let mut ingress = Ingress::default();
        ingress.orders.insert(HOST.into(), with_challenge(1));
        ingress
            .orders
            .insert("abandoned.dev".into(), with_challenge(1));
        ingress
            .orders
            .insert("recent.dev".into(), failed(1, NOW - Span::secs(HOUR)));
        ingress
            .orders
            .insert("old.dev".into(), failed(1, NOW - days(2)));
        ingress
            .acme_certificates
            .insert("valid.dev".into(), certificate("valid.dev", days(89)));
        ingress
            .acme_certificates
            .insert("expired.dev".into(), certificate("expired.dev", days(90)));
        let plan = planned(&ingress, &[HOST]);
        assert_eq!(plan.start, [(HOST.to_owned(), Http01)]);
        let forget = IngressChange::Forget {
            orders: vec!["old.dev".into()],
            certificates: vec!["expired.dev".into()],
        };
        assert_eq!(
            plan.cleanup,
            [
                IngressChange::ClearChallenge {
                    host: "abandoned.dev".into()
                },
                forget
            ]
        );
    }

    #[test]
    fn challenge_is_served_once_every_live_proxy_router_has_acknowledged_it() {
        let mut state = State::default();
        Arc::make_mut(&mut state.ingress)
            .orders
            .insert(HOST.into(), with_challenge(10));
        let mut acknowledge = |router: String, generation, acked_at| {
            state.routers.insert(
                router,
                RouterRow {
                    generation,
                    acked_at,
                },
            );
            is_challenge_served(&state, HOST, NOW)
        };
        assert!(!acknowledge("edge".into(), 1, NOW));
        assert!(acknowledge(format!("{PROXY_ROUTER_PREFIX}1"), 10, NOW));
        assert!(!acknowledge(format!("{PROXY_ROUTER_PREFIX}2"), 9, NOW));
        assert!(acknowledge(
            format!("{PROXY_ROUTER_PREFIX}2"),
            9,
            NOW - ROUTER_TIMEOUT
        ));
    }
}
