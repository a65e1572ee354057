//! Quotas, pools and volumes, and the resources that nodes and replicas hold.

use optimus_common::join_token::Role;
use optimus_common::protocol::DeviceGroup;
use optimus_common::{NodeId, Span, TokenId};
use optimus_core::state::Command;
use serde_json::{Value, json};

use crate::jobs_and_nodes::upgraded;
use crate::support::{NODE, TestResponse, TestServer, project};

async fn put(server: &TestServer, path: &str, body: Value) -> TestResponse {
    TestResponse::read(
        server
            .request("PUT", path)
            .json(&body)
            .send()
            .await
            .unwrap(),
    )
    .await
}

async fn delete(server: &TestServer, path: &str) -> TestResponse {
    TestResponse::read(server.request("DELETE", path).send().await.unwrap()).await
}

#[tokio::test]
async fn quota_is_set_shown_with_usage_and_removed() {
    let server = upgraded().await;
    let path = "/v1/projects/shop/envs/prod/quota";
    server.get(path).await.assert_problem(404, "OPT-1104");
    put(&server, path, json!({}))
        .await
        .assert_problem(400, "OPT-1101");
    put(&server, path, json!({"cores": 8}))
        .await
        .assert_problem(400, "OPT-1101");
    let set = put(
        &server,
        path,
        json!({"cpu": 8, "memory": 1 << 30, "copies": 2}),
    )
    .await;
    assert_eq!(set.status, 200, "{}", set.json());
    assert_eq!(
        put(&server, "/v1/projects/shop/quota", json!({"copies": 50}))
            .await
            .status,
        200
    );
    server.deploy(&["web"]).await;
    server.place_replica("web", 0).await;
    let quota = server.get(path).await.json();
    assert_eq!(
        quota["limits"],
        json!({"cpu": 8.0, "memory": 1 << 30, "copies": 2})
    );
    let spec = server
        .get("/v1/projects/shop/envs/prod/workloads/web")
        .await
        .json()["spec"]["resources"]
        .clone();
    assert_eq!(
        (quota["used"]["replicas"].as_u64(), &quota["used"]["cpu"]),
        (Some(1), &spec["cpu"])
    );
    let listed = server.get("/v1/quotas?page_size=1").await.json();
    assert_eq!(
        (
            listed["items"][0]["project"].as_str(),
            listed["items"][0].get("environment")
        ),
        (Some("shop"), None),
        "{listed}"
    );
    let next = server
        .get(&format!(
            "/v1/quotas?page_size=1&page_token={}",
            listed["next_page_token"].as_str().unwrap()
        ))
        .await
        .json();
    assert_eq!(
        (&next["items"][0], next.get("next_page_token")),
        (&quota, None)
    );
    assert_eq!(
        server.get("/v1/quotas?environment=dev").await.json()["items"],
        json!([])
    );
    assert_eq!(
        delete(&server, &format!("{path}?dry_run=true"))
            .await
            .json()["changed"],
        false
    );
    assert_eq!(delete(&server, path).await.json()["changed"], true);
    delete(&server, path).await.assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn explain_reports_an_exceeded_quota() {
    let server = upgraded().await;
    put(
        &server,
        "/v1/projects/shop/envs/prod/quota",
        json!({"copies": 1}),
    )
    .await;
    let mut shop = project(&["web"]);
    shop["workloads"]["web"]["copies"] = json!(2);
    assert_eq!(server.post("/v1/deploy", &shop).await.status, 200);
    server.place_replica("web", 0).await;
    let why = server
        .get("/v1/projects/shop/envs/prod/workloads/web:explain")
        .await
        .json()
        .to_string();
    assert!(
        why.contains("quota of shop/prod") && why.contains("copies"),
        "{why}"
    );
    server.stop().await;
}

#[tokio::test]
async fn pools_are_listed_with_their_nodes_and_set() {
    let server = upgraded().await;
    let listed = server.get("/v1/pools").await.json();
    let default = &listed["items"][0];
    assert_eq!(
        (
            default["name"].as_str(),
            default["layout"].as_str(),
            default["set"].as_bool()
        ),
        (Some("default"), Some("spread"), Some(false))
    );
    assert_eq!(default["node_names"], json!(["host-1"]));
    server
        .get("/v1/pools/gpu")
        .await
        .assert_problem(404, "OPT-1104");
    put(&server, "/v1/pools/gpu", json!({"layout": "tall"}))
        .await
        .assert_problem(400, "OPT-1101");
    assert_eq!(
        put(&server, "/v1/pools/gpu", json!({"layout": "bin-pack"}))
            .await
            .json()["layout"],
        "bin-pack"
    );
    server
        .post("/v1/nodes/host-1:pool", &json!({"pool": "gpu"}))
        .await;
    let gpu = server.get("/v1/pools/gpu").await.json();
    assert_eq!(
        (
            gpu["nodes"].as_u64(),
            gpu["set"].as_bool(),
            gpu["layout"].as_str()
        ),
        (Some(1), Some(true), Some("bin-pack"))
    );
    let node = server.get("/v1/nodes/host-1").await.json();
    assert_eq!(gpu["cpu"], node["cpu"]);
    assert_eq!(
        delete(&server, "/v1/pools/gpu").await.json()["changed"],
        true
    );
    let gpu = server.get("/v1/pools/gpu").await.json();
    assert_eq!(
        (gpu["layout"].as_str(), gpu["set"].as_bool()),
        (Some("spread"), Some(false)),
        "a pool that still has a node must remain, with default settings"
    );
    delete(&server, "/v1/pools/gpu")
        .await
        .assert_problem(404, "OPT-1104");
    server.stop().await;
}

#[tokio::test]
async fn a_volume_shows_its_holders_and_is_not_removed_while_it_is_used() {
    let server = upgraded().await;
    let path = "/v1/projects/shop/envs/prod/volumes/data";
    put(&server, path, json!({"node": "host-9"}))
        .await
        .assert_problem(404, "OPT-1104");
    let made = put(&server, path, json!({"node": "host-1"})).await.json();
    assert_eq!(
        (made["node_name"].as_str(), made["orphan"].as_bool()),
        (Some("host-1"), Some(true)),
        "{made}"
    );
    let mut shop = project(&["web"]);
    shop["workloads"]["web"]["placement"] = json!({"volumes": ["data"]});
    assert_eq!(server.post("/v1/deploy", &shop).await.status, 200);
    let id = server.place_replica("web", 0).await;
    let volume = server.get(path).await.json();
    assert_eq!(
        (&volume["holders"], &volume["workloads"][0]["workload"]),
        (&json!(["shop/prod/web-0"]), &json!("web"))
    );
    assert_eq!(
        server.get("/v1/volumes?project=shop").await.json()["items"],
        json!([volume])
    );
    assert_eq!(
        server
            .get(&format!(
                "/v1/projects/shop/envs/prod/workloads/web/allocations/{id}"
            ))
            .await
            .json()["volumes"],
        json!(["data"])
    );
    assert_eq!(
        server.get("/v1/nodes/host-1").await.json()["volumes"],
        json!(["shop/prod/data"])
    );
    let refused = delete(&server, path).await.assert_problem(409, "OPT-1109");
    assert!(
        refused["detail"]
            .as_str()
            .unwrap()
            .contains("shop/prod/web-0"),
        "{refused}"
    );
    // A stopped workload still requests the volume.
    server
        .post("/v1/projects/shop/envs/prod/workloads/web:stop", &json!({}))
        .await;
    delete(&server, path).await.assert_problem(409, "OPT-1109");
    // A volume with the same name in another environment is independent.
    let other = "/v1/projects/shop/envs/dev/volumes/data";
    put(&server, other, json!({"node": "host-1"})).await;
    assert_eq!(delete(&server, other).await.json()["changed"], true);
    server.stop().await;
}

#[tokio::test]
async fn deploy_creates_its_volume_where_the_replica_is_placed() {
    let server = upgraded().await;
    let mut shop = project(&["web"]);
    shop["workloads"]["web"]["placement"] = json!({"volumes": ["data"]});
    assert_eq!(server.post("/v1/deploy", &shop).await.status, 200);
    let path = "/v1/projects/shop/envs/prod/volumes/data";
    server.get(path).await.assert_problem(404, "OPT-1104");
    server.place_replica("web", 0).await;
    assert_eq!(server.get(path).await.json()["node_name"], "host-1");
    server.stop().await;
}

/// Joins a second node that is also named `host-1`, and marks the first one as down.
async fn reinstall_host(server: &TestServer) -> NodeId {
    let store = &server.store;
    let token = TokenId(store.env.new_id());
    let node = NodeId(store.env.new_id());
    let facts = store.state().nodes[&NODE].facts.clone();
    let expires_at = store.env.clock.now() + Span::secs(60);
    for command in [
        Command::NodeDown { node: NODE },
        Command::CreateToken {
            id: token,
            secret_hash: vec![3],
            expires_at,
            uses: 1,
            role: Role::Agent,
        },
        Command::AdmitNode {
            token,
            node,
            name: "host-1".into(),
            key_fingerprint: vec![4],
            certificate_expires_at: expires_at,
        },
        Command::NodeUp { node, facts },
    ] {
        store.propose(command).await.unwrap();
    }
    node
}

#[tokio::test]
async fn ambiguous_node_name_is_refused_and_ids_are_accepted() {
    let server = upgraded().await;
    let live = reinstall_host(&server).await;
    let refused = delete(&server, "/v1/nodes/host-1")
        .await
        .assert_problem(409, "OPT-1109");
    let detail = refused["detail"].as_str().unwrap();
    assert!(
        detail.contains(&format!("{NODE} (down")) && detail.contains(&format!("{live} (up")),
        "{detail}"
    );
    server
        .post("/v1/nodes/host-1:cordon", &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    assert_eq!(
        server
            .get(&format!("/v1/nodes/{}", live.short()))
            .await
            .json()["id"],
        json!(live)
    );
    assert_eq!(
        delete(&server, &format!("/v1/nodes/{NODE}")).await.status,
        200
    );
    assert_eq!(
        server.get("/v1/nodes/host-1").await.json()["id"],
        json!(live)
    );
    server.stop().await;
}

#[tokio::test]
async fn move_from_a_lost_node_needs_an_explicit_source_and_can_be_cancelled() {
    let server = upgraded().await;
    let path = "/v1/projects/shop/envs/prod/volumes/data";
    assert_eq!(
        put(&server, path, json!({"node": "host-1"})).await.status,
        200
    );
    let live = reinstall_host(&server).await;
    let refused = server
        .post(&format!("{path}:move"), &json!({"to": live}))
        .await
        .assert_problem(409, "OPT-1109");
    assert!(
        refused["hint"].as_str().unwrap().contains("--from-backup"),
        "{refused}"
    );
    let unchecked = json!({"to": live, "source": "target"});
    let refused = server
        .post(&format!("{path}:move"), &unchecked)
        .await
        .assert_problem(409, "OPT-1109");
    let detail = refused["detail"].as_str().unwrap();
    assert!(detail.contains("could not be checked"), "{refused}");
    let adopt = json!({"to": live, "source": "target", "allow_empty": true});
    let preview = server
        .post(&format!("{path}:move?dry_run=true"), &adopt)
        .await
        .json();
    assert!(
        preview["last_move"]["data_loss"]
            .as_str()
            .unwrap()
            .contains("No data will be copied"),
        "{preview}"
    );
    assert_eq!(server.get(path).await.json()["last_move"], Value::Null);
    assert_eq!(
        server.post(&format!("{path}:move"), &adopt).await.json()["last_move"]["phase"],
        "stopping"
    );
    server
        .post(&format!("{path}:move"), &adopt)
        .await
        .assert_problem(409, "OPT-1109");
    delete(&server, path).await.assert_problem(409, "OPT-1109");
    let cancelled = server
        .post(&format!("{path}:cancel-move"), &json!({}))
        .await
        .json();
    assert_eq!(
        (&cancelled["last_move"]["phase"], &cancelled["node"]),
        (&json!("failed"), &json!(NODE))
    );
    server.stop().await;
}

#[tokio::test]
async fn volume_removal_never_falsely_reports_files_as_deleted() {
    let server = upgraded().await;
    let path = "/v1/projects/shop/envs/prod/volumes/data";
    let with_files = format!("{path}?files=true");
    assert_eq!(
        put(&server, path, json!({"node": "host-1"})).await.status,
        200
    );
    // No agent responds here. The error must not be retryable, because clients retry automatically.
    for _ in 0..2 {
        let request = server
            .request("DELETE", &with_files)
            .header("idempotency-key", "a");
        let refused = TestResponse::read(request.send().await.unwrap()).await;
        refused.assert_problem(409, "OPT-1109");
        assert_eq!(refused.header("retry-after"), "");
    }
    server.get(path).await.assert_problem(404, "OPT-1104");
    // The files on a removed node cannot be deleted either.
    assert_eq!(
        put(&server, path, json!({"node": "host-1"})).await.status,
        200
    );
    server
        .store
        .propose(Command::RemoveNode { node: NODE })
        .await
        .unwrap();
    delete(&server, &with_files)
        .await
        .assert_problem(409, "OPT-1109");
    assert_eq!(delete(&server, path).await.json()["changed"], true);
    server.stop().await;
}

#[tokio::test]
async fn node_shows_its_devices_and_their_holders() {
    let server = upgraded().await;
    let mut facts = server.store.state().nodes[&NODE].facts.clone();
    facts.attributes.insert("os.name".into(), "debian".into());
    facts.devices = vec![DeviceGroup {
        vendor: "acme".into(),
        kind: "fpga".into(),
        name: "x1".into(),
        ids: vec!["a".into(), "b".into()],
        paths: [("a".to_owned(), vec!["/dev/fpga0".to_owned()])].into(),
        ..DeviceGroup::default()
    }];
    server
        .store
        .propose(Command::NodeUp { node: NODE, facts })
        .await
        .unwrap();
    let mut shop = project(&["web"]);
    shop["workloads"]["web"]["placement"] = json!({"devices": ["acme/fpga"]});
    assert_eq!(server.post("/v1/deploy", &shop).await.status, 200);
    let id = server.place_replica("web", 0).await;
    let node = server.get("/v1/nodes/host-1").await.json();
    assert_eq!(node["attributes"]["os.name"], "debian");
    assert_eq!(
        node["devices"],
        json!([
            {"kind": "acme/fpga/x1", "id": "a", "paths": ["/dev/fpga0"], "holder": "shop/prod/web-0"},
            {"kind": "acme/fpga/x1", "id": "b"},
        ])
    );
    assert_eq!(
        server
            .get(&format!(
                "/v1/projects/shop/envs/prod/workloads/web/allocations/{id}"
            ))
            .await
            .json()["devices"],
        json!([{"kind": "acme/fpga/x1", "id": "a"}])
    );
    server.stop().await;
}
