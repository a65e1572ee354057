//! A database that is deployed between the first node's join and its first connection.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::Timestamp;
use optimus_common::protocol::{NodeFingerprint, ProxyFacts};
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_core::databases;
use optimus_core::state::Command;
use serde_json::json;

use crate::support::*;

/// Returns the node to its state just after a join, and returns the facts that it had.
fn forget_facts(server: &TestServer, joined_at: Timestamp) -> NodeFingerprint {
    let facts = server.store.state().nodes[&NODE].facts.clone();
    server.memory.edit(|state| {
        let node = Arc::make_mut(state.nodes.get_mut(&NODE).unwrap());
        node.facts = NodeFingerprint {
            name: facts.name.clone(),
            ..NodeFingerprint::default()
        };
        node.up = false;
        node.joined_at = joined_at;
    });
    facts
}

async fn deploy_database(server: &TestServer) {
    let context = ParseContext {
        default_project: Some(key("db").project),
        base_dir: "/".into(),
        environment: Some(key("db").environment),
    };
    let text = "database.db = { engine = 'postgres', version = 17, backup = false }";
    let spec = parse_toml("", text, &context).unwrap().spec;
    let response = server.post("/v1/deploy", &json!(spec)).await;
    assert_eq!(response.status, 200, "{}", response.json_or_text());
}

fn has_private_port(server: &TestServer) -> bool {
    let state = server.store.state();
    let release = databases::release(&state, &key("db")).unwrap();
    release.spec.ports.is_empty()
}

#[tokio::test]
async fn database_is_adapted_to_a_node_that_is_still_connecting() {
    for service_names in [true, false] {
        let server = start().await.upgraded().await;
        let mut facts = forget_facts(&server, server.store.env.clock.now());
        facts.proxy = Some(ProxyFacts {
            service_names,
            ..ProxyFacts::default()
        });
        let connect = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let command = Command::NodeUp { node: NODE, facts };
            server.store.propose(command).await.unwrap();
        };
        tokio::join!(deploy_database(&server), connect);
        assert_eq!(has_private_port(&server), service_names);
        server.stop().await;
    }
}

#[tokio::test]
async fn node_that_never_connected_does_not_give_a_database_a_host_port() {
    let server = start().await.upgraded().await;
    forget_facts(&server, Timestamp(0));
    deploy_database(&server).await;
    assert!(has_private_port(&server));
    server.stop().await;
}
