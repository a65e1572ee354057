//! Tests of the reporters and the leader's table over a lossy network, without Raft or a real clock.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use optimus_common::NodeId;
use proptest::prelude::*;

use super::super::{GRACE, LEASE};
use super::reporter::{NodeContact, Reporter};
use super::table::LeaseTable;
use super::wire::{LeaseReport, LeaseResponse, ReportContent};
use super::{FRESH_WINDOW, RECENT_WINDOW, RECONNECT_GRACE, SERVER_SILENCE_THRESHOLD};

fn node(n: u128) -> NodeId {
    NodeId(uuid::Uuid::from_u128(n))
}

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Gives each server an unrelated clock.
fn clock_of(server: u64, now: Duration) -> Duration {
    now + ms(server * 1_000_000)
}

/// A model of one server's lease state. Times are on the test's global clock.
struct Server {
    id: u64,
    serving_since: Duration,
    contacts: BTreeMap<NodeId, NodeContact>,
    reporter: Reporter,
}

impl Server {
    fn new(id: u64, serving_since: Duration) -> Self {
        let incarnation = serving_since.as_millis() as u64;
        Server {
            id,
            serving_since,
            contacts: BTreeMap::new(),
            reporter: Reporter::new(id, incarnation),
        }
    }
    fn hear(&mut self, node: NodeId, at: Duration) {
        let session = self
            .contacts
            .get(&node)
            .and_then(|h| h.session_start)
            .or(Some(at));
        self.contacts.insert(
            node,
            NodeContact {
                last_heard: at,
                session_start: session,
            },
        );
    }
    fn close(&mut self, node: NodeId) {
        self.contacts
            .entry(node)
            .and_modify(|h| h.session_start = None);
    }
    fn report(&mut self, now: Duration) -> LeaseReport {
        let own = |at: Duration| clock_of(self.id, at);
        let mut contacts = self.contacts.clone();
        contacts.retain(|_, h| {
            h.session_start.is_some() || now.saturating_sub(h.last_heard) <= RECENT_WINDOW
        });
        for contact in contacts.values_mut() {
            *contact = NodeContact {
                last_heard: own(contact.last_heard),
                session_start: contact.session_start.map(own),
            };
        }
        let report = self
            .reporter
            .report(own(now), own(self.serving_since), &contacts);
        LeaseReport::decode(&report.encode()).unwrap()
    }
    /// Reports until the leader has acknowledged the report.
    fn sync_to(&mut self, table: &mut LeaseTable, now: Duration) {
        for _ in 0..3 {
            let response = table.apply_report(now, self.report(now));
            if !self.reporter.on_response(&response) {
                return;
            }
        }
        panic!("server {} and the leader did not get in sync", self.id);
    }
}

fn down(table: &LeaseTable, now: Duration, up: &[u128], others: &[u64]) -> Vec<NodeId> {
    down_with(table, now, up, others, &|_| None)
}

fn down_with(
    table: &LeaseTable,
    now: Duration,
    up: &[u128],
    others: &[u64],
    own: &dyn Fn(NodeId) -> Option<Duration>,
) -> Vec<NodeId> {
    let others: BTreeSet<u64> = others.iter().copied().collect();
    table
        .find_expired(now, up.iter().map(|&n| node(n)), &others, own)
        .down
}

const LONG: Duration = ms(100_000);

#[test]
fn single_server_expires_leases_from_last_contact_or_after_startup_grace() {
    let table = LeaseTable::new(LONG, LONG);
    let own = |n: NodeId| {
        [
            (node(2), LONG - ms(10)),
            (node(3), LONG + ms(2000)),
            (node(4), LONG + ms(11_000)),
        ]
        .into_iter()
        .find(|(id, _)| *id == n)
        .map(|(_, at)| at)
    };
    let at = |now: Duration| down_with(&table, now, &[1, 2, 3, 4], &[], &own);
    assert_eq!(at(LONG + ms(7000)), []);
    assert_eq!(at(LONG + ms(7001)), [node(3)]);
    assert_eq!(at(LONG + GRACE), [node(3)]);
    assert_eq!(
        at(LONG + GRACE + ms(1)),
        [node(1), node(2), node(3)],
        "nodes not heard since startup must expire when the grace period ends"
    );
    assert_eq!(at(LONG + ms(16_001)).len(), 4);
}

#[test]
fn leader_change_restarts_no_lease_once_all_servers_have_reported() {
    let since = LONG;
    let mut b = Server::new(2, ms(0));
    let mut c = Server::new(3, ms(0));
    b.hear(node(1), since - ms(4000));
    c.hear(node(2), since - ms(100));
    c.hear(node(3), since - ms(4000));
    c.close(node(3));
    let mut table = LeaseTable::new(since, ms(0));
    b.sync_to(&mut table, since + ms(200));
    let all = [1, 2, 3];
    assert_eq!(
        down(&table, since + ms(1001), &all, &[2, 3]),
        [],
        "server 3 may have heard them since"
    );
    c.sync_to(&mut table, since + ms(300));
    assert_eq!(down(&table, since + ms(1000), &all, &[2, 3]), []);
    assert_eq!(
        down(&table, since + ms(1001), &all, &[2, 3]),
        [node(1), node(3)],
        "leases must expire five seconds after the last contact"
    );
}

#[test]
fn nodes_of_a_dead_leader_get_one_lease_to_reconnect() {
    let since = LONG;
    let mut b = Server::new(2, ms(0));
    b.hear(node(1), since - ms(1000)); // moved here earlier
    let mut table = LeaseTable::new(since, ms(0));
    b.sync_to(&mut table, since + ms(100));
    // Server 1, the leader, died with nodes 2 and 3 connected. Node 2 moves within two seconds.
    b.hear(node(2), since + ms(2000));
    b.sync_to(&mut table, since + ms(2050));
    for step in 0..100 {
        let now = since + ms(2500 + step * 50);
        b.hear(node(1), now);
        b.hear(node(2), now);
        b.sync_to(&mut table, now);
        let lost = now > since + LEASE;
        assert_eq!(
            down(&table, now, &[1, 2, 3], &[1, 2]),
            if lost { vec![node(3)] } else { vec![] },
            "{step}"
        );
    }
}

#[test]
fn report_of_a_just_restarted_server_does_not_expire_its_nodes() {
    let since = LONG;
    // Server 1 was the leader, was killed, and restarted as a follower before the next leadership began.
    let mut a = Server::new(1, since - ms(300));
    let mut c = Server::new(3, ms(0));
    c.hear(node(1), since - ms(8000)); // moved to the server that died
    c.close(node(1));
    let mut table = LeaseTable::new(since, ms(0));
    a.sync_to(&mut table, since + ms(100));
    c.sync_to(&mut table, since + ms(100));
    assert_eq!(down(&table, since + LEASE, &[1], &[1, 3]), []);
    assert_eq!(
        down(&table, since + LEASE + ms(1), &[1], &[1, 3]),
        [node(1)]
    );
}

#[test]
fn all_nodes_get_the_grace_period_after_a_cluster_restart() {
    let since = LONG;
    let mut b = Server::new(2, since - ms(900));
    let mut c = Server::new(3, since - ms(400));
    let mut table = LeaseTable::new(since, since - ms(1000));
    b.sync_to(&mut table, since + ms(100));
    c.sync_to(&mut table, since + ms(100));
    assert_eq!(down(&table, since + ms(9000), &[1], &[2, 3]), []);
    assert_eq!(down(&table, since + ms(9001), &[1], &[2, 3]), [node(1)]);
    // If one server has been up all along, the cluster has not restarted.
    let mut d = Server::new(4, ms(0));
    d.sync_to(&mut table, since + ms(100));
    assert_eq!(down(&table, since + ms(5001), &[1], &[2, 3, 4]), [node(1)]);
}

#[test]
fn nodes_of_a_silent_server_get_time_to_reconnect() {
    let since = LONG;
    let mut b = Server::new(2, ms(0));
    let mut table = LeaseTable::new(since, ms(0));
    let cut = since + ms(20_000);
    b.hear(node(1), cut - ms(1400));
    b.hear(node(2), cut - ms(2500));
    b.sync_to(&mut table, cut);
    let at = |now| down(&table, now, &[1, 2], &[2]);
    assert_eq!(at(cut + ms(2500)), []);
    assert_eq!(
        at(cut + ms(2501)),
        [node(2)],
        "a node that went silent before its server must get no extra time"
    );
    assert_eq!(at(cut + LEASE + RECONNECT_GRACE), [node(2)]);
    assert_eq!(
        at(cut + LEASE + RECONNECT_GRACE + ms(1)),
        [node(1), node(2)]
    );
    // The server restarts without those sessions.
    let mut restarted = Server::new(2, cut + ms(600));
    restarted.sync_to(&mut table, cut + ms(700));
    let at = |now| down(&table, now, &[1], &[2]);
    assert_eq!(at(cut + RECONNECT_GRACE + LEASE), []);
    assert_eq!(at(cut + RECONNECT_GRACE + LEASE + ms(1)), [node(1)]);
}

#[test]
fn node_that_comes_up_gets_a_fresh_lease() {
    let mut b = Server::new(2, ms(0));
    b.hear(node(1), LONG);
    let mut table = LeaseTable::new(LONG, ms(0));
    b.sync_to(&mut table, LONG);
    b.close(node(1));
    b.sync_to(&mut table, LONG + ms(500));
    let later = LONG + ms(60_000);
    assert_eq!(down(&table, later, &[1], &[2]), [node(1)]);
    table.record_up(node(1), later);
    assert_eq!(down(&table, later + LEASE, &[1], &[2]), []);
    assert_eq!(down(&table, later + LEASE + ms(1), &[1], &[2]), [node(1)]);
}

#[test]
fn reports_are_small_and_lost_messages_are_detected() {
    let mut b = Server::new(2, ms(0));
    for n in 0..1000 {
        b.hear(node(n), LONG);
    }
    let mut table = LeaseTable::new(LONG, ms(0));
    let first = b.report(LONG);
    assert!(matches!(&first.content, ReportContent::Full { nodes, .. } if nodes.len() == 1000));
    let response = table.apply_report(LONG, first);
    assert!(!b.reporter.on_response(&response));
    let unchanged_report = b.report(LONG + ms(500));
    assert!(
        unchanged_report.encode().len() < 64,
        "{}",
        unchanged_report.encode().len()
    );
    let response = table.apply_report(LONG + ms(500), unchanged_report);
    assert!(
        matches!(response, LeaseResponse::Accepted { .. }) && !b.reporter.on_response(&response)
    );

    // The report is lost, so the next one carries its change.
    b.hear(node(5000), LONG + ms(600));
    let _ = b.report(LONG + ms(600));
    b.reporter.on_failure();
    b.sync_to(&mut table, LONG + ms(700));
    assert_eq!(table.holder(node(5000)), Some(2));
    // The response is lost. The leader has a newer version and asks for a full report.
    b.close(node(7));
    let lost = b.report(LONG + ms(800));
    assert!(matches!(
        table.apply_report(LONG + ms(800), lost.clone()),
        LeaseResponse::Accepted { .. }
    ));
    b.reporter.on_failure();
    assert_eq!(
        table.apply_report(LONG + ms(900), b.report(LONG + ms(900))),
        LeaseResponse::SendFull
    );
    assert!(b.reporter.on_response(&LeaseResponse::SendFull));
    b.sync_to(&mut table, LONG + ms(900));
    assert_eq!(table.holder(node(7)), None);
    // A late report changes nothing.
    b.hear(node(7), LONG + ms(950));
    b.sync_to(&mut table, LONG + ms(950));
    assert_eq!(
        table.apply_report(LONG + ms(1000), lost),
        LeaseResponse::SendFull
    );
    assert_eq!(table.holder(node(7)), Some(2));
    // A new leader asks for a full report.
    let mut next = LeaseTable::new(LONG + ms(1000), ms(0));
    assert_eq!(
        next.apply_report(LONG + ms(1000), b.report(LONG + ms(1000))),
        LeaseResponse::SendFull
    );
    b.reporter.on_response(&LeaseResponse::SendFull);
    b.sync_to(&mut next, LONG + ms(1001));
    assert_eq!(next.holder(node(999)), Some(2));
}

#[test]
fn digest_mismatch_triggers_a_full_report() {
    let mut b = Server::new(2, ms(0));
    b.hear(node(1), LONG);
    let mut table = LeaseTable::new(LONG, ms(0));
    b.sync_to(&mut table, LONG);
    b.hear(node(2), LONG);
    let mut report = b.report(LONG + ms(1));
    report.hash ^= 1;
    assert_eq!(
        table.apply_report(LONG + ms(1), report),
        LeaseResponse::SendFull
    );
    b.reporter.on_response(&LeaseResponse::SendFull);
    b.sync_to(&mut table, LONG + ms(2));
    assert_eq!(table.holder(node(2)), Some(2));
}

#[test]
fn server_with_the_older_session_is_told_to_close_it() {
    let mut b = Server::new(2, ms(0));
    let mut c = Server::new(3, ms(0));
    let mut table = LeaseTable::new(LONG, ms(0));
    b.hear(node(1), LONG);
    b.sync_to(&mut table, LONG);
    c.hear(node(1), LONG + ms(3000));
    c.sync_to(&mut table, LONG + ms(3100));
    b.hear(node(1), LONG + ms(3200));
    let answer = table.apply_report(LONG + ms(3500), b.report(LONG + ms(3500)));
    assert!(
        matches!(&answer, LeaseResponse::Accepted { replaced, .. } if *replaced == [(node(1), 500)]),
        "{answer:?}"
    );
    assert_eq!(table.holder(node(1)), Some(3));
    // On the leader itself: first a newer session starts, then an older one.
    assert_eq!(table.session_began(None, node(1), LONG + ms(4000)), None);
    assert_eq!(
        table.session_began(None, node(1), LONG + ms(2000)),
        Some(LONG + ms(3000))
    );
    let answer = table.apply_report(LONG + ms(4100), c.report(LONG + ms(4100)));
    assert!(
        matches!(&answer, LeaseResponse::Accepted { replaced, .. } if *replaced == [(node(1), 100)]),
        "{answer:?}"
    );
}

/// One step of the simulation. Each takes some time.
#[derive(Debug, Clone)]
enum Step {
    /// A node sends a heartbeat to `server`, connecting to it if necessary.
    Beat {
        node: u128,
        server: usize,
    },
    Silence,
    Close {
        node: u128,
        server: usize,
    },
    /// Each server reports. The low bits of `lost` drop reports, and the high bits drop responses.
    Reports {
        lost: u8,
    },
    /// Leadership moves to `server`.
    Lead {
        server: usize,
    },
    /// A server restarts.
    Restart {
        server: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => (0..6u128, 0..3usize).prop_map(|(node, server)| Step::Beat { node, server }),
        10 => Just(Step::Silence),
        3 => (0..6u128, 0..3usize).prop_map(|(node, server)| Step::Close { node, server }),
        40 => Just(Step::Reports { lost: 0 }),
        2 => any::<u8>().prop_map(|lost| Step::Reports { lost }),
        1 => (0..3usize).prop_map(|server| Step::Lead { server }),
        1 => (0..3usize).prop_map(|server| Step::Restart { server }),
    ]
}

/// Under any message loss and leader changes, a node that some server heard within the last second is never down. A
/// node that no server has heard for a long time is down, provided that one leader has had reports from all servers.
#[test]
fn heard_nodes_stay_up_and_silent_nodes_go_down() {
    let checked = std::cell::Cell::new((0u64, 0u64));
    // The check at the end needs this many cases, and `proptest!` would let PROPTEST_CASES lower the number.
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(512));
    let result = runner.run(
        &prop::collection::vec((step(), 20..400u64), 1..300),
        |steps| {
            let mut now = LONG;
            let mut servers: Vec<Server> = (0..3).map(|id| Server::new(id, ms(0))).collect();
            let mut heard: BTreeMap<NodeId, (Duration, usize)> = BTreeMap::new();
            let mut leader = 0usize;
            let mut since = now;
            let mut table = LeaseTable::new(now, ms(0));
            // When each server's report last reached the leader.
            let mut reported = [None::<Duration>; 3];
            let mut lossy = now;
            for (step, took) in steps {
                now += ms(took);
                match step {
                    Step::Beat { node: n, server } => {
                        servers[server].hear(node(n), now);
                        heard.insert(node(n), (now, server));
                    }
                    Step::Silence => {}
                    Step::Close { node: n, server } => servers[server].close(node(n)),
                    Step::Reports { lost } => {
                        for (i, server) in
                            servers.iter_mut().enumerate().filter(|(i, _)| *i != leader)
                        {
                            if lost & (1 << i) != 0 {
                                let _ = server.report(now);
                                server.reporter.on_failure();
                                lossy = now;
                                continue;
                            }
                            if lost & (16 << i) != 0 {
                                if matches!(
                                    table.apply_report(now, server.report(now)),
                                    LeaseResponse::Accepted { .. }
                                ) {
                                    reported[i] = Some(now);
                                }
                                server.reporter.on_failure();
                                lossy = now;
                                continue;
                            }
                            server.sync_to(&mut table, now);
                            reported[i] = Some(now);
                        }
                    }
                    Step::Lead { server } if server != leader => {
                        leader = server;
                        since = now;
                        reported = [None; 3];
                        table = LeaseTable::new(now, servers[leader].serving_since);
                    }
                    Step::Lead { .. } => {}
                    Step::Restart { server } => {
                        // A restart ends the server's sessions and loses the contacts that it had not reported.
                        heard.retain(|_, (at, s)| {
                            *s != server || reported[server].is_some_and(|t| t >= *at)
                        });
                        servers[server] = Server::new(server as u64, now);
                        if server == leader {
                            leader = (server + 1) % 3;
                            since = now;
                            reported = [None; 3];
                            table = LeaseTable::new(now, servers[leader].serving_since);
                        }
                        lossy = now;
                    }
                }
                let own = servers[leader].contacts.clone();
                let others: BTreeSet<u64> = (0..3).filter(|i| *i != leader as u64).collect();
                let up: Vec<NodeId> = heard.keys().copied().collect();
                let verdict = table.find_expired(now, up.iter().copied(), &others, &|n| {
                    own.get(&n).map(|h| h.last_heard)
                });
                for (&n, &(at, server)) in &heard {
                    let is_down = verdict.down.contains(&n);
                    // The leader heard the node itself, got a report of it, or has had no report from its server yet.
                    let known = server == leader
                        || reported[server].map_or(now - since <= LEASE, |t| t >= at);
                    if known && now - at <= ms(1000) {
                        checked.set((checked.get().0 + 1, checked.get().1));
                        prop_assert!(
                            !is_down,
                            "{n:?} was heard {:?} ago at server {server}",
                            now - at
                        );
                    }
                    let bound = LEASE + FRESH_WINDOW + RECONNECT_GRACE;
                    let settled = now - since > GRACE + LEASE && now - lossy > bound;
                    if settled && now - at > bound.max(LEASE + SERVER_SILENCE_THRESHOLD) {
                        checked.set((checked.get().0, checked.get().1 + 1));
                        prop_assert!(is_down, "{n:?} was not heard for {:?}", now - at);
                    }
                }
                prop_assert!(verdict.next_check >= now);
            }
            Ok(())
        },
    );
    result.unwrap();
    let (heard, silent) = checked.get();
    assert!(
        heard > 1000 && silent > 1000,
        "too few cases to be meaningful: {heard} heard and {silent} silent nodes were checked"
    );
}
