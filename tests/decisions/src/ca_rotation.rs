//! CA rotation with members that sync, renew, disconnect and return in any order.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::{facts, id};
use optimus_common::join_token::Role;
use optimus_common::{ClusterId, NodeId, Span, Timestamp, TokenId};
use optimus_core::ca_rotation::{
    RotationDecision, evaluate_rotation, explain_rotation, rotation_waits_for,
};
use optimus_core::state::*;

const SERVERS: usize = 3;
const NODES: usize = 4;

fn ca(number: u32) -> Vec<u8> {
    vec![number as u8; 4]
}

const OVERLAP: Span = Span::secs(24 * 3600);

/// Builds a rotation to CA `number` while CA `from` signs. The cross certificate contains `from`.
fn rotate(number: u32, from: u32) -> Command {
    Command::RotateCa {
        number,
        certificate: ca(number),
        key_sealed: vec![9],
        cross: vec![from as u8],
        overlap: OVERLAP,
    }
}

struct Node {
    id: NodeId,
    roots: BTreeSet<u32>,
    signer: u32,
    progress: u64,
}

/// The replicated state, and each member's actual certificates.
struct World {
    state: State,
    index: u64,
    /// Nodes that a rotation left behind, with the number of that rotation's CA.
    left_out: BTreeMap<NodeId, u32>,
    /// The cluster row that each server has applied.
    servers: Vec<(u64, Cluster)>,
    nodes: Vec<Node>,
}

impl World {
    fn new() -> Self {
        let mut world = World {
            state: State::default(),
            index: 0,
            left_out: BTreeMap::new(),
            servers: vec![],
            nodes: vec![],
        };
        world.apply(Command::CreateCluster {
            id: ClusterId(id(1)),
            ca_certificate: ca(0),
            ca_key_sealed: vec![],
        });
        let expires_at = Timestamp(1_000) + Span::secs(1_000);
        for (n, role) in [(2, Role::Server), (3, Role::Agent)] {
            world.apply(Command::CreateToken {
                id: TokenId(id(n)),
                secret_hash: vec![],
                expires_at,
                uses: 100,
                role,
            });
        }
        for n in 0..SERVERS {
            let server = ServerFacts {
                name: format!("s{n}"),
                address: "h:1".into(),
                api: "h:2".into(),
                version: "1".into(),
                level: LEVEL,
            };
            let token = (n > 0).then_some(TokenId(id(2)));
            world.apply(Command::AdmitServer {
                token,
                server,
                key_fingerprint: vec![n as u8],
            });
        }
        world.apply(Command::RaiseVersion { to: LEVEL });
        let cluster = world.state.cluster.clone().unwrap();
        world.servers = world
            .state
            .servers
            .keys()
            .map(|id| (*id, cluster.clone()))
            .collect();
        for n in 0..NODES {
            let node = NodeId(id(100 + n as u128));
            let token = TokenId(id(3));
            let name = format!("host-{n}");
            world.apply(Command::AdmitNode {
                token,
                node,
                name,
                key_fingerprint: vec![n as u8],
                certificate_expires_at: expires_at,
            });
            world.nodes.push(Node {
                id: node,
                roots: [0].into(),
                signer: 0,
                progress: 0,
            });
            world.up(n, true);
        }
        world
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        self.index += 1;
        self.state.apply(
            self.index,
            Proposal {
                at: Timestamp(1_000),
                request: None,
                command,
            },
        )
    }

    fn up(&mut self, n: usize, up: bool) {
        let node = self.nodes[n].id;
        let command = if up {
            Command::NodeUp {
                node,
                facts: facts(&format!("host-{n}")),
            }
        } else {
            Command::NodeDown { node }
        };
        self.apply(command);
    }

    fn is_up(&self, n: usize) -> bool {
        self.state.nodes[&self.nodes[n].id].up
    }

    /// A server applies the committed state. Its report may be lost.
    fn sync_server(&mut self, n: usize, reports: bool) {
        let cluster = self.state.cluster.clone().unwrap();
        let (id, applied) = &mut self.servers[n];
        let id = *id;
        if cluster.ca_progress() > applied.ca_progress() {
            *applied = cluster;
        }
        let trusted = applied.trusted().1;
        let signer = applied.authorities.signing;
        if reports {
            self.apply(Command::MemberCa {
                member: ClusterMember::Server(id),
                trusted,
                signer,
            });
        }
    }

    /// A node syncs with a server: it takes the trust bundle, renews its certificate and reports. The renewal and the
    /// report may each be lost.
    fn sync_node(&mut self, n: usize, server: usize, renews: bool, reports: bool) {
        if !self.is_up(n) {
            return;
        }
        let cluster = &self.servers[server].1;
        let node = &mut self.nodes[n];
        if cluster.ca_progress() >= node.progress {
            node.progress = cluster.ca_progress();
            node.roots = BTreeSet::from([cluster.trusted().0, cluster.trusted().1]);
            if renews {
                node.signer = cluster.authorities.signing;
            }
        }
        let member = ClusterMember::Node(node.id);
        let trusted = *node.roots.last().unwrap();
        let signer = node.signer;
        if reports {
            self.apply(Command::MemberCa {
                member,
                trusted,
                signer,
            });
        }
    }

    /// Lets the leader record that time has passed.
    fn wait(&mut self, more: Span) {
        let Some(Rotation {
            number,
            phase,
            waited,
            ..
        }) = self
            .state
            .cluster
            .as_ref()
            .unwrap()
            .authorities
            .rotation
            .clone()
        else {
            return;
        };
        self.apply(Command::RotationWaited {
            number,
            phase,
            waited: Span(waited.0 + more.0),
        });
        self.apply(Command::RotationWaited {
            number,
            phase,
            waited,
        }); // A stale report.
    }

    fn leader_steps(&mut self) {
        let Some(Rotation { number, phase, .. }) = self
            .state
            .cluster
            .as_ref()
            .unwrap()
            .authorities
            .rotation
            .clone()
        else {
            return;
        };
        if let RotationDecision::Advance(skipped) = evaluate_rotation(&self.state)
            && phase == RotationPhase::Sign
        {
            let down = |id: &NodeId| !self.state.nodes[id].up;
            assert!(
                skipped.nodes.iter().all(down),
                "a node that is up must not be left behind by a timeout"
            );
            self.left_out
                .extend(skipped.nodes.iter().map(|id| (*id, number)));
        }
        self.apply(Command::StepRotation {
            number,
            from: phase,
        });
    }

    /// Checks that all members accept each other. A node left behind by one rotation can return until the next
    /// rotation's CA signs.
    fn check(&self) -> Result<(), TestCaseError> {
        let accepts = |c: &Cluster, signer: u32| c.trusted().0 <= signer && signer <= c.trusted().1;
        let is_cross_signed = |c: &Cluster, roots: &BTreeSet<u32>| {
            c.authorities
                .cross
                .first()
                .is_some_and(|by| roots.contains(&u32::from(*by)))
        };
        for (id, presenter) in &self.servers {
            let signing_ca = presenter.authorities.signing;
            for (other, verifier) in &self.servers {
                let (oldest, newest) = verifier.trusted();
                let known = accepts(verifier, signing_ca)
                    || is_cross_signed(presenter, &[oldest, newest].into());
                prop_assert!(known, "server {other} refuses server {id}");
            }
            // This includes nodes that are down, which must be able to return.
            for node in &self.nodes {
                let left_out = self
                    .left_out
                    .get(&node.id)
                    .copied()
                    .filter(|_| node.signer < presenter.trusted().0);
                if left_out.is_some_and(|missed| missed < signing_ca) {
                    continue; // The node has missed two rotations.
                }
                // A node that was left behind is recognized by its key and may renew.
                let accepted = accepts(presenter, node.signer) || left_out.is_some();
                prop_assert!(
                    accepted,
                    "server {id} refuses a node certified by CA {}",
                    node.signer
                );
                let trusts =
                    node.roots.contains(&signing_ca) || is_cross_signed(presenter, &node.roots);
                prop_assert!(
                    trusts,
                    "a node that trusts {:?} refuses server {id}, certified by CA {signing_ca}",
                    node.roots
                );
            }
        }
        Ok(())
    }
}

#[derive(Debug, Clone)]
enum Act {
    Rotate,
    Server(usize, bool),
    Node {
        node: usize,
        server: usize,
        renews: bool,
        tells: bool,
    },
    Up(usize, bool),
    Leader,
    Abort,
    /// Hours pass.
    Hours(u64),
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        1 => Just(Act::Rotate),
        3 => (0..SERVERS, any::<bool>()).prop_map(|(n, reports)| Act::Server(n, reports)),
        6 => (0..NODES, 0..SERVERS, any::<bool>(), any::<bool>())
            .prop_map(|(node, server, renews, reports)| Act::Node { node, server, renews, tells: reports }),
        1 => (0..NODES, any::<bool>()).prop_map(|(n, up)| Act::Up(n, up)),
        3 => Just(Act::Leader),
        1 => Just(Act::Abort),
        1 => (1u64..30).prop_map(Act::Hours),
    ]
}

proptest! {
    #[test]
    fn members_always_accept_each_other_and_rotation_completes(acts in proptest::collection::vec(act(), 0..120)) {
        let mut world = World::new();
        for act in acts {
            match act {
                Act::Rotate => {
                    let CaRotationState { newest, signing, .. } = world.state.cluster.as_ref().unwrap().authorities;
                    world.apply(rotate(newest + 1, signing));
                }
                Act::Server(n, reports) => world.sync_server(n, reports),
                Act::Node { node, server, renews, tells: reports } => world.sync_node(node, server, renews, reports),
                Act::Up(n, up) => world.up(n, up),
                Act::Leader => world.leader_steps(),
                Act::Abort => {
                    let number = world.state.cluster.as_ref().unwrap().authorities.newest;
                    world.apply(Command::AbortRotation { number });
                }
                Act::Hours(hours) => world.wait(Span::secs(hours * 3600)),
            }
            world.check()?;
        }
        // No more faults: every member that can return is up and reporting.
        let signing = world.state.cluster.as_ref().unwrap().authorities.signing;
        let lost: Vec<NodeId> = world.left_out.iter().filter(|(_, missed)| **missed < signing).map(|(id, _)| *id).collect();
        let gone = |node: &Node| node.signer != signing && lost.contains(&node.id);
        let removed: Vec<NodeId> = world.nodes.extract_if(.., |node| gone(node)).map(|node| node.id).collect();
        for node in removed {
            world.apply(Command::RemoveNode { node });
        }
        let nodes = world.nodes.len();
        (0..nodes).for_each(|n| world.up(n, true));
        for _ in 0..3 {
            (0..SERVERS).for_each(|n| world.sync_server(n, true));
            (0..nodes).for_each(|n| world.sync_node(n, n % SERVERS, true, true));
            world.leader_steps();
            world.check()?;
        }
        prop_assert_eq!(evaluate_rotation(&world.state), RotationDecision::Idle);
        let signing = world.state.cluster.as_ref().unwrap().authorities.signing;
        prop_assert!(world.nodes.iter().all(|n| n.signer == signing && n.roots.contains(&signing)));
    }
}

#[test]
fn each_phase_waits_for_members_and_names_them() {
    let mut world = World::new();
    assert_eq!(explain_rotation(&world.state), None);
    assert_eq!(
        world.apply(Command::ForceRotation),
        ApplyResult::Refused(CommandError::NoRotation)
    );
    assert_eq!(
        world.apply(rotate(5, 0)),
        ApplyResult::Refused(CommandError::RotationInProgress),
        "a rotation built from a stale state must be rejected"
    );
    assert!(matches!(
        world.apply(rotate(1, 0)),
        ApplyResult::Done { .. }
    ));
    assert!(
        matches!(world.apply(rotate(1, 0)), ApplyResult::Unchanged { .. }),
        "proposed twice"
    );
    world.up(3, false);
    let step = |world: &mut World, from| world.apply(Command::StepRotation { number: 1, from });
    assert!(
        matches!(
            step(&mut world, RotationPhase::Announce),
            ApplyResult::Unchanged { .. }
        ),
        "the phase must not advance before members trust the new CA"
    );

    (1..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..2).for_each(|n| world.sync_node(n, 1, false, true));
    let why = explain_rotation(&world.state).unwrap();
    assert!(
        why.contains("; 1 server does not trust the new CA yet: 1 (s0); 1 node does not trust the new CA yet: host-2; aborts in 1h"),
        "{why}"
    );
    world.apply(Command::ForceRotation);
    assert!(
        matches!(
            step(&mut world, RotationPhase::Announce),
            ApplyResult::Unchanged { .. }
        ),
        "forcing must not skip a server"
    );
    world.sync_server(0, true);
    assert!(
        matches!(
            step(&mut world, RotationPhase::Sign),
            ApplyResult::Unchanged { .. }
        ),
        "a step from the wrong phase must be ignored"
    );
    assert!(
        matches!(
            step(&mut world, RotationPhase::Announce),
            ApplyResult::Done { .. }
        ),
        "host-2 was forced, host-3 is down"
    );
    let cluster = world.state.cluster.clone().unwrap();
    assert_eq!(
        (
            cluster.ca_certificate.clone(),
            cluster.ca_key_sealed.clone(),
            cluster.authorities.signing
        ),
        (ca(1), vec![9], 1)
    );
    assert_eq!(cluster.roots(), [ca(1), ca(0)]);
    assert_eq!(
        (
            cluster.number_of(|c| c == ca(0)),
            cluster.number_of(|c| c == ca(1))
        ),
        (Some(0), Some(1))
    );

    (0..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..2).for_each(|n| world.sync_node(n, 1, true, true));
    let why = explain_rotation(&world.state).unwrap();
    assert!(
        why.contains("; 2 nodes still hold certificates of the old CA: host-2, host-3; the old CA is retired in 1d, without waiting for offline nodes"),
        "{why}"
    );
    assert!(
        matches!(
            step(&mut world, RotationPhase::Sign),
            ApplyResult::Unchanged { .. }
        ),
        "forcing must apply only to the previous phase"
    );
    world.apply(Command::ForceRotation);
    assert!(matches!(
        step(&mut world, RotationPhase::Sign),
        ApplyResult::Done { .. }
    ));
    assert_eq!(world.state.cluster.as_ref().unwrap().roots(), [ca(1)]);
    let last = world.state.events.get_max().unwrap().1.render_message();
    assert!(last.ends_with("2 nodes were skipped and must renew their certificates when they reconnect: host-2, host-3"), "{last}");
}

#[test]
fn member_cannot_report_unknown_ca() {
    let mut world = World::new();
    let node = world.nodes[0].id;
    world.apply(Command::MemberCa {
        member: ClusterMember::Node(node),
        trusted: 40,
        signer: 40,
    });
    let row = &world.state.nodes[&node];
    assert_eq!((row.ca_trusted, row.ca_signer), (0, 0));
    let unknown_server = Command::MemberCa {
        member: ClusterMember::Server(77),
        trusted: 0,
        signer: 0,
    };
    assert_eq!(
        world.apply(unknown_server),
        ApplyResult::Refused(CommandError::NoSuchServer(77))
    );
    world.apply(Command::MemberClock {
        member: ClusterMember::Node(node),
        skew_ms: Some(14_000),
    });
    assert_eq!(world.state.nodes[&node].clock_skew_ms, Some(14_000));
}

#[test]
fn rotation_can_be_aborted_until_new_ca_signs() {
    let mut world = World::new();
    let abort = |world: &mut World, number| world.apply(Command::AbortRotation { number });
    assert_eq!(
        abort(&mut world, 1),
        ApplyResult::Refused(CommandError::NoRotation)
    );
    world.apply(rotate(1, 0));
    (0..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..NODES).for_each(|n| world.sync_node(n, 0, true, true));
    assert!(matches!(abort(&mut world, 1), ApplyResult::Done { .. }));
    assert!(
        matches!(abort(&mut world, 1), ApplyResult::Unchanged { .. }),
        "proposed twice"
    );
    (0..SERVERS).for_each(|n| world.sync_server(n, true));
    assert!(
        world.servers.iter().all(|(_, c)| c.roots() == [ca(0)]),
        "servers must drop an aborted CA"
    );
    // The aborted number is not reused, because a report about it may still be in flight.
    assert_eq!(
        world.apply(rotate(1, 0)),
        ApplyResult::Refused(CommandError::RotationInProgress)
    );
    assert!(matches!(
        world.apply(rotate(2, 0)),
        ApplyResult::Done { .. }
    ));
    let member = ClusterMember::Server(world.servers[0].0);
    world.apply(Command::MemberCa {
        member,
        trusted: 1,
        signer: 0,
    });
    assert!(
        rotation_waits_for(&world.state)[0].starts_with("3 servers do not trust the new CA yet")
    );
    (0..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..NODES).for_each(|n| world.sync_node(n, 0, true, true));
    world.leader_steps();
    assert_eq!(
        abort(&mut world, 2),
        ApplyResult::Refused(CommandError::RotationPastAbort)
    );
    assert_eq!(
        abort(&mut world, 1),
        ApplyResult::Refused(CommandError::NoRotation)
    );
}

#[test]
fn announcement_times_out_and_overlap_ends() {
    let mut world = World::new();
    world.apply(rotate(1, 0));
    (1..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..NODES).for_each(|n| world.sync_node(n, 1, false, true));
    world.wait(Span::secs(3599));
    assert!(matches!(
        evaluate_rotation(&world.state),
        RotationDecision::Wait(_)
    ));
    world.wait(Span::secs(1));
    world.leader_steps();
    let last = |world: &World| world.state.events.get_max().unwrap().1.render_message();
    assert_eq!(
        last(&world),
        "the rotation to CA 1 was aborted after 1h: 1 server does not trust the new CA yet: 1 (s0); CA 0 is still signing"
    );

    world.apply(rotate(2, 0));
    (0..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..NODES).for_each(|n| world.sync_node(n, 1, false, true));
    world.leader_steps();
    (0..SERVERS).for_each(|n| world.sync_server(n, true));
    (0..2).for_each(|n| world.sync_node(n, 1, true, true));
    world.up(3, false);
    world.wait(OVERLAP);
    world.leader_steps();
    let why = explain_rotation(&world.state).unwrap();
    assert!(
        why.contains("; 1 node still holds a certificate of the old CA: host-2; overdue after 1d"),
        "{why}"
    );
    world.sync_node(2, 1, true, true);
    world.leader_steps();
    assert_eq!(
        last(&world),
        "CA 0 is no longer trusted; 1 node was skipped and must renew its certificate when it reconnects: host-3"
    );
}

#[test]
fn root_key_is_replaced_once_every_server_holds_it() {
    let mut world = World::new();
    let authorities = |world: &World| world.state.cluster.as_ref().unwrap().authorities.clone();
    let revision = authorities(&world).revision;
    let servers: Vec<u64> = world.state.servers.keys().copied().collect();
    let rewrap = |revision, holders: &[u64]| {
        Command::Rewrap(Rewrap {
            revision,
            root_key: vec![7; 16],
            ca_key_sealed: vec![8; 40],
            holders: holders.to_vec(),
            data_keys: vec![],
        })
    };
    assert_eq!(
        world.apply(rewrap(revision, &servers[1..])),
        ApplyResult::Refused(CommandError::RootKeyNotHeld(servers[0]))
    );
    assert_eq!(
        world.apply(rewrap(revision + 1, &servers)),
        ApplyResult::Refused(CommandError::RotationInProgress),
        "a rewrap built from a stale state must be rejected"
    );
    assert!(matches!(
        world.apply(rotate(1, 0)),
        ApplyResult::Done { .. }
    ));
    let announced = authorities(&world).revision;
    assert_eq!(
        world.apply(rewrap(announced, &servers)),
        ApplyResult::Refused(CommandError::RotationInProgress),
        "a rewrap must be rejected while the announced CA's key is encrypted with the old root key"
    );
    world.apply(Command::AbortRotation { number: 1 });
    let revision = authorities(&world).revision;
    assert!(matches!(
        world.apply(rewrap(revision, &servers)),
        ApplyResult::Done { .. }
    ));
    assert_eq!(
        (authorities(&world).revision, authorities(&world).root_key),
        (revision + 1, vec![7; 16])
    );
    assert_eq!(world.state.cluster.as_ref().unwrap().ca_key_sealed, [8; 40]);
    assert!(
        matches!(
            world.apply(rewrap(revision, &servers)),
            ApplyResult::Unchanged { .. }
        ),
        "proposed twice"
    );
    assert_eq!(
        world.apply(rotate(2, 0)),
        ApplyResult::Refused(CommandError::RotationInProgress),
        "a CA key encrypted with the old root key must be rejected"
    );
    assert!(matches!(
        world.apply(rotate(3, 0)),
        ApplyResult::Done { .. }
    ));
}

/// Replaces the first root key with key 7.
fn replace_root_key(world: &mut World) {
    let revision = world.state.cluster.as_ref().unwrap().authorities.revision;
    let holders = world.state.servers.keys().copied().collect();
    let rewrap = Rewrap {
        revision,
        root_key: vec![7; 16],
        ca_key_sealed: vec![8; 40],
        holders,
        data_keys: vec![],
    };
    assert!(matches!(
        world.apply(Command::Rewrap(rewrap)),
        ApplyResult::Done { .. }
    ));
}

#[test]
fn root_key_replacement_skips_no_ca_number_before_version_4() {
    let mut world = World::new();
    world.state.cluster.as_mut().unwrap().version = 3;
    replace_root_key(&mut world);
    assert!(
        matches!(world.apply(rotate(1, 0)), ApplyResult::Done { .. }),
        "before version 4, the next CA number must be accepted"
    );
}

/// The environment had no data key, and the new one is encrypted with the previous root key.
#[test]
fn data_key_under_replaced_root_key_is_rejected() {
    let mut world = World::new();
    let scope = SecretScope::cluster();
    let set = |root_key: &[u8]| {
        let data_key = WrappedDataKey {
            id: vec![1; 16],
            key_sealed: vec![2; 73],
            root_key: root_key.to_vec(),
        };
        Command::SetSecret {
            key: SecretKey {
                scope: scope.clone(),
                name: "URL".into(),
            },
            sealed: vec![3; 60],
            data_key,
        }
    };
    replace_root_key(&mut world);
    assert_eq!(
        world.apply(set(&[])),
        ApplyResult::Refused(CommandError::DataKeyChanged(scope.clone()))
    );
    assert!(matches!(
        world.apply(set(&[7; 16])),
        ApplyResult::Done { .. }
    ));
    assert!(
        world.state.data_keys[&scope].root_key.is_empty(),
        "the stored data key must not record its root key"
    );
    assert!(
        matches!(world.apply(set(&[])), ApplyResult::Done { .. }),
        "the secret must be accepted once the environment has a data key"
    );
}
