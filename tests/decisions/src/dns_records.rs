//! Tests of the DNS records that follow the healthy ingress nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use optimus_api_types::v1::UpdateIngressRequest;
use optimus_common::protocol::ProxyFacts;
use optimus_core::ingress::dns::{
    self, NodeHistory, PROXY_GRACE, PUBLIC_ADDRESS_LABEL, RecordSet, SETTLE_PERIOD, STABLE_PERIOD,
    Target,
};
use optimus_core::ingress::{update_dns_records, updated_settings};
use optimus_insight::problems::Health;
use serde_json::json;

use super::alerts::Monitor;
use super::*;

const NAME: &str = "api.shop.test";
const SECOND: Duration = Duration::from_secs(1);

/// Three ingress nodes at 192.0.2.0 to 192.0.2.2, and a leader that manages [`NAME`].
struct Edge {
    world: World,
    history: NodeHistory,
    since_election: Duration,
}

impl Edge {
    fn new() -> Self {
        let mut edge = Edge {
            world: World::new(3),
            history: NodeHistory::default(),
            since_election: Duration::ZERO,
        };
        for n in 0..3 {
            edge.edit_node(n, |node| {
                node.facts.address = format!("192.0.2.{n}");
                node.facts.proxy = Some(ProxyFacts::default());
            });
        }
        Arc::make_mut(&mut edge.world.state.ingress)
            .settings
            .acme
            .dns = Some(Box::new(DnsSolver {
            provider: DnsProvider::Httpreq,
            endpoint: Some("https://hook.test".into()),
            user: None,
            algorithm: None,
            resolver: None,
            secret_sealed: None,
        }));
        edge.configure(json!({"dns_records": true, "api_domain": NAME}))
            .unwrap();
        edge
    }

    fn configure(&mut self, request: serde_json::Value) -> Result<(), String> {
        let request: UpdateIngressRequest = serde_json::from_value(request).unwrap();
        let mut settings = updated_settings(&self.world.state.ingress.settings, &request)?;
        update_dns_records(&mut settings, &request)?;
        self.change(IngressChange::SetSettings(settings));
        Ok(())
    }

    fn change(&mut self, change: IngressChange) {
        let result = self.world.apply(Command::Ingress(change));
        assert!(!matches!(result, ApplyResult::Refused(_)), "{result:?}");
    }

    fn edit_node(&mut self, n: u128, edit: impl FnOnce(&mut Node)) {
        let nodes = &mut self.world.state.nodes;
        edit(Arc::make_mut(nodes.get_mut(&NodeId(id(100 + n))).unwrap()));
    }

    /// Lets time pass, and returns the addresses that the leader then publishes.
    fn publish_after(&mut self, delay: Duration) -> Option<BTreeSet<IpAddr>> {
        self.history.observe(&self.world.state, self.since_election);
        self.since_election += delay;
        self.history.observe(&self.world.state, self.since_election);
        let target = dns::targets(&self.world.state, &self.history).pop()?;
        self.change(IngressChange::SetDnsRecord {
            name: target.name.clone(),
            record: Some(Box::new(owned(&target))),
        });
        Some(target.addresses)
    }

    fn problem_codes(&self) -> Vec<String> {
        let problems = Health::new(&self.world.state, None, self.world.now).cluster();
        let codes = problems.into_iter().map(|problem| problem.code);
        codes.filter(|code| code.starts_with("dns_")).collect()
    }
}

fn addresses(last: &[u8]) -> BTreeSet<IpAddr> {
    last.iter().map(|n| IpAddr::from([192, 0, 2, *n])).collect()
}

fn owned(target: &Target) -> DnsRecord {
    let claimed = DnsRecord {
        is_owned: true,
        ..DnsRecord::default()
    };
    dns::confirmed(claimed, target)
}

#[test]
fn dead_node_leaves_at_once_and_returns_after_a_stable_period() {
    let mut edge = Edge::new();
    assert_eq!(
        edge.publish_after(SETTLE_PERIOD),
        Some(addresses(&[0, 1, 2]))
    );
    for _ in 0..2 {
        edge.edit_node(1, |node| node.up = false);
        assert_eq!(edge.publish_after(SECOND), Some(addresses(&[0, 2])));
        edge.edit_node(1, |node| node.up = true);
        assert_eq!(
            edge.publish_after(STABLE_PERIOD - SECOND),
            Some(addresses(&[0, 2]))
        );
    }
    assert_eq!(edge.publish_after(SECOND), Some(addresses(&[0, 1, 2])));
    assert!(edge.problem_codes().is_empty());
}

#[test]
fn new_leader_waits_and_keeps_the_published_nodes() {
    let mut edge = Edge::new();
    edge.edit_node(1, |node| node.up = false);
    assert_eq!(edge.publish_after(SETTLE_PERIOD), Some(addresses(&[0, 2])));
    edge.edit_node(1, |node| node.up = true);
    edge.history = NodeHistory::default();
    edge.since_election = Duration::ZERO;
    assert_eq!(edge.publish_after(SETTLE_PERIOD - SECOND), None);
    assert_eq!(edge.publish_after(SECOND), Some(addresses(&[0, 2])));
}

#[test]
fn restored_cluster_changes_nothing_until_it_is_resumed() {
    let mut edge = Edge::new();
    edge.publish_after(SETTLE_PERIOD).unwrap();
    edge.world.state.cluster.as_mut().unwrap().recovery_hold = Some(RecoveryHold::default());
    edge.edit_node(1, |node| node.up = false);
    assert_eq!(edge.publish_after(STABLE_PERIOD), None);
    edge.world.state.cluster.as_mut().unwrap().recovery_hold = None;
    assert_eq!(edge.publish_after(SECOND), Some(addresses(&[0, 2])));
}

#[test]
fn rejected_credential_raises_an_alert() {
    let mut edge = Edge::new();
    let mut monitor = Monitor::new();
    edge.change(IngressChange::SetDnsRecord {
        name: NAME.into(),
        record: Some(Box::new(DnsRecord {
            error: Some("the hook returned 401".into()),
            ..DnsRecord::default()
        })),
    });
    let fired = monitor.watch(&mut edge.world, 310);
    assert!(
        fired.contains(&"firing dns-update-failing cluster".to_owned()),
        "{fired:?}"
    );
    edge.publish_after(SETTLE_PERIOD).unwrap();
    let resolved = monitor.watch(&mut edge.world, 130);
    assert!(
        resolved.contains(&"resolved dns-update-failing cluster".to_owned()),
        "{resolved:?}"
    );
}

#[test]
fn empty_set_is_never_published() {
    let mut edge = Edge::new();
    edge.edit_node(1, |node| node.up = false);
    edge.publish_after(SETTLE_PERIOD).unwrap();
    edge.edit_node(0, |node| node.up = false);
    edge.edit_node(2, |node| node.up = false);
    assert_eq!(edge.publish_after(STABLE_PERIOD), None);
    assert_eq!(edge.problem_codes(), ["dns_no_address"]);
    edge.edit_node(1, |node| node.up = true);
    assert_eq!(edge.publish_after(SECOND), Some(addresses(&[1])));
}

#[test]
fn failing_proxy_leaves_after_a_grace_period() {
    let mut edge = Edge::new();
    edge.publish_after(SETTLE_PERIOD).unwrap();
    edge.edit_node(0, |node| node.facts.proxy = None);
    edge.edit_node(1, |node| {
        node.facts.proxy.as_mut().unwrap().problems = vec!["port 443 is in use".into()];
    });
    assert_eq!(
        edge.publish_after(PROXY_GRACE - SECOND),
        Some(addresses(&[0, 1, 2]))
    );
    assert_eq!(edge.publish_after(SECOND), Some(addresses(&[2])));
}

#[test]
fn private_address_is_published_only_from_a_label() {
    let mut edge = Edge::new();
    for (address, label, expected) in [
        ("10.0.0.1", None, 0),
        ("100.64.0.1", None, 0),
        ("::ffff:192.168.0.1", None, 0),
        ("fd00::1", None, 0),
        ("host.internal", None, 0),
        ("2001:db8::1", None, 1),
        ("10.0.0.1", Some("10.0.0.1, 2001:db8::1"), 2),
        ("192.0.2.0", Some("0.0.0.0"), 0),
        ("192.0.2.0", Some("192.0.2.1,typo"), 0),
    ] {
        edge.edit_node(0, |node| {
            node.facts.address = address.into();
            node.labels.clear();
            if let Some(label) = label {
                node.labels
                    .insert(PUBLIC_ADDRESS_LABEL.into(), label.into());
            }
            assert_eq!(
                dns::public_addresses(node).len(),
                expected,
                "{address} {label:?}"
            );
        });
    }
    assert_eq!(edge.problem_codes(), ["dns_no_address"]);
}

#[test]
fn foreign_records_are_kept_and_outside_changes_are_reverted() {
    let mut target = Target {
        name: NAME.into(),
        addresses: addresses(&[0, 1]),
        ttl: 60,
        may_adopt: false,
        version: "1".into(),
    };
    let compare = |stored: &DnsRecord, target: &Target, last: &[u8]| {
        let found = RecordSet {
            addresses: addresses(last),
            cname: None,
        };
        let dns::Comparison {
            status,
            needs_write,
        } = dns::compare(stored, target, &found, Timestamp(1));
        (status.is_owned, needs_write, status.drift.is_some())
    };
    let new = DnsRecord::default();
    assert_eq!(compare(&new, &target, &[]), (true, true, false));
    assert_eq!(compare(&new, &target, &[0, 1]), (false, false, false));
    let stored = owned(&target);
    assert_eq!(compare(&stored, &target, &[0, 1]), (true, false, false));
    assert_eq!(compare(&stored, &target, &[9]), (true, true, true));
    target.addresses = addresses(&[0]);
    assert_eq!(compare(&stored, &target, &[0, 1]), (true, true, false));
    // The previous leader wrote the records, and failed before it stored them.
    assert_eq!(compare(&stored, &target, &[0]), (true, false, false));
    target.version = "2".into();
    assert_eq!(compare(&stored, &target, &[0]), (true, true, false));
    target.may_adopt = true;
    assert_eq!(compare(&new, &target, &[9]), (true, true, false));
}

#[test]
fn adoption_ends_when_a_name_is_no_longer_managed() {
    let mut edge = Edge::new();
    for (request, error) in [
        (json!({"dns_adopt": ["other.test"]}), "not managed"),
        (json!({"dns_names": ["a&b.test"]}), "invalid DNS name"),
        (json!({"dns_ttl": 86400}), "invalid DNS TTL"),
        (
            json!({"dns_records": true, "api_domain": ""}),
            "no DNS name",
        ),
    ] {
        assert!(
            edge.configure(request).unwrap_err().contains(error),
            "{error}"
        );
    }
    let adopted = |edge: &Edge| edge.world.state.ingress.settings.dns_records.adopted.len();
    edge.configure(json!({"dns_adopt": ["API.shop.test."]}))
        .unwrap();
    assert_eq!(adopted(&edge), 1);
    edge.configure(json!({"dns_exclude": [NAME]})).unwrap();
    assert_eq!(edge.publish_after(SETTLE_PERIOD), None);
    edge.configure(json!({"dns_exclude": []})).unwrap();
    assert_eq!(adopted(&edge), 0);
}

#[test]
fn address_that_a_live_node_shares_is_not_dead() {
    let mut edge = Edge::new();
    edge.edit_node(1, |node| node.up = false);
    let dead = dns::dead_addresses(&edge.world.state);
    assert_eq!(dead.into_keys().collect::<BTreeSet<_>>(), addresses(&[1]));
    edge.edit_node(0, |node| node.facts.address = "192.0.2.1".into());
    assert!(dns::dead_addresses(&edge.world.state).is_empty());
}

#[test]
fn dns_challenges_for_nested_urls_get_a_notice() {
    let mut edge = Edge::new();
    edge.configure(json!({"base_domain": "apps.test", "acme_challenge": "dns-01"}))
        .unwrap();
    assert_eq!(edge.problem_codes(), ["dns_challenge_hides_urls"]);
    edge.configure(json!({"flat_urls": true})).unwrap();
    assert!(edge.problem_codes().is_empty());
}
