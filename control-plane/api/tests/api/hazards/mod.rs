//! A hazard holds a change, whichever way the change comes in, until a user accepts it by name.

mod scene;

use optimus_common::model::hazard::HazardName::{self, *};
use serde_json::{Value, json};

use self::scene::Way::{self, *};
use self::scene::{PROD, Scene, is_found_by_gate, names};
use crate::host_owners::key_of;
use crate::pipelines::RUNS;
use crate::support::WEB;

/// The ways that bring other code.
const NEW_CODE: &[Way] = &[
    Deploy,
    SavedPlan,
    Patch,
    Settings,
    StackUpdate,
    Retry,
    Promotion,
    PipelineDeploy,
    PipelinePromotion,
];
/// The ways that replace replicas with code that has run before.
const KNOWN_CODE: &[Way] = &[Restart, StackRestart, Rollback, Secret, SharedVariables];

/// Returns the ways in that can raise a hazard.
fn ways(hazard: HazardName) -> Vec<Way> {
    match hazard {
        LostFiles => [NEW_CODE, KNOWN_CODE, &[Rename]].concat(),
        Downtime => [NEW_CODE, KNOWN_CODE].concat(),
        NoBackup | DataChange | BreakingSchema => NEW_CODE.to_vec(),
        // A pipeline never replaces a stored secret.
        ReplacedSecret => vec![Deploy, SavedPlan],
        OlderCode => vec![
            Deploy,
            SavedPlan,
            Promotion,
            PipelineDeploy,
            PipelinePromotion,
        ],
    }
}

#[tokio::test]
async fn each_hazard_holds_every_way_in_until_it_is_accepted() {
    let mut failures = Vec::new();
    for hazard in HazardName::ALL {
        for way in ways(hazard) {
            let tasks = tokio::task::LocalSet::new();
            let check = tasks.spawn_local(check_held_until_accepted(hazard, way));
            if let Err(panic) = tasks.run_until(check).await {
                failures.push(format!("{hazard} by {way:?}: {panic}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

async fn check_held_until_accepted(hazard: HazardName, way: Way) {
    let scene = Scene::new(hazard, way).await;
    let before = scene.production();
    if !is_found_by_gate(hazard)
        && let Some(listed) = scene.dry_run().await
    {
        assert_eq!(listed, [hazard], "the dry run must list the hazard");
    }
    let others = Vec::from_iter(HazardName::ALL.into_iter().filter(|name| *name != hazard));
    for accept in [&[][..], &others] {
        assert_eq!(
            scene.request(accept).await,
            [hazard],
            "accepting {accept:?}"
        );
        assert_eq!(scene.production(), before, "accepting {accept:?}");
    }

    assert_eq!(scene.request(&[hazard]).await, []);
    let replicas = Vec::from_iter(scene.production().replicas.into_keys());
    assert!(
        matches!(replicas[..], [new] if !before.replicas.contains_key(&new)),
        "the replica must be replaced: {before:?}, then {replicas:?}"
    );
    assert!(scene.accepted_by().await.contains("admin token"));
    scene.cluster.server.stop().await;
}

#[tokio::test]
async fn accepting_needs_the_deploy_permission_and_is_audited() {
    let scene = Scene::new(LostFiles, Restart).await;
    let server = &scene.cluster.server;
    let role = json!({"permissions": ["view", "restart"]});
    assert_eq!(server.put("/v1/roles/restarter", &role).await.status, 200);
    let sam = key_of(server, "sam", "restarter", &["prod"]).await;
    let ana = key_of(server, "ana", "developer", &["prod"]).await;
    let path = format!("{WEB}:restart");
    let restart = async |key: &str, accept: &[&str]| {
        server
            .send_as(key, "POST", &path, &json!({"accept": accept}))
            .await
    };
    // File names need the `logs` permission.
    for (key, evidence) in [(&sam, Value::Null), (&ana, json!("written: /uploads/"))] {
        let problem = restart(key, &[]).await.json();
        assert_eq!(names(&problem), [LostFiles]);
        assert_eq!(problem["hazards"][0]["evidence"][0], evidence);
    }
    restart(&sam, &["lost-files"])
        .await
        .assert_problem(403, "OPT-1103");
    restart(&ana, &["everything"])
        .await
        .assert_problem(400, "OPT-1101");
    assert_eq!(restart(&ana, &["lost-files"]).await.status, 200);
    assert_eq!(Vec::from_iter(scene.accepted_by().await), ["user ana"]);
}

#[tokio::test]
async fn accepting_a_run_needs_the_deploy_permission_and_replaces_no_approval() {
    let scene = Scene::new(LostFiles, PipelineDeploy).await;
    let server = &scene.cluster.server;
    assert_eq!(
        server.put(PROD, &json!({"protected": true})).await.status,
        200
    );
    let before = scene.production();
    assert_eq!(scene.request(&[]).await, [LostFiles]);
    let (path, accept) = (format!("{RUNS}/1:accept"), json!({"accept": [LostFiles]}));
    for (user, role, environment, status) in [
        ("vic", "viewer", None, 403),
        ("sue", "developer", Some("staging"), 403),
        ("ana", "developer", None, 200),
    ] {
        server
            .add_user(user, &[(role, Some("shop"), environment)])
            .await;
        let key = server.create_api_key(user, json!({})).await;
        let response = server.send_as(&key, "POST", &path, &accept).await;
        assert_eq!(response.status, status, "{user}: {}", response.json());
    }
    let run = scene.follow_run().await;
    assert!(run.to_string().contains("approval"), "{run}");
    assert_eq!(
        (&run["status"], scene.production()),
        (&json!("waiting"), before)
    );

    scene.post(&format!("{WEB}:approve"), &json!({})).await;
    optimus_test_support::until_some("the run to succeed", async || {
        (scene.follow_run().await["status"] == "succeeded").then_some(())
    })
    .await;
    assert!(scene.accepted_by().await.contains("user ana"));
}

#[tokio::test]
async fn refused_deploy_stores_none_of_its_secrets() {
    let scene = Scene::new(ReplacedSecret, Deploy).await;
    let before = scene.production();
    // Admission refuses the first, and the state machine the second.
    for (pointer, value) in [
        ("/workloads/web/secrets", json!(["MISSING"])),
        ("/if_revision", json!(1)),
    ] {
        let mut request = scene.deploy_request(2, "prod");
        request["secrets"] = json!({"TOKEN": "a laptop's", "ADDED": "new"});
        request["accept"] = json!([ReplacedSecret]);
        request["if_revision"] = json!(u64::MAX);
        *request.pointer_mut(pointer).unwrap() = value;
        let response = scene.cluster.server.post("/v1/deploy", &request).await;
        assert!(matches!(response.status, 409 | 412), "{}", response.json());
        assert_eq!(scene.production(), before, "{pointer}");
    }
    assert_eq!(scene.request(&[ReplacedSecret]).await, []);
    assert_eq!(
        json!(scene.production().secrets),
        json!({"ADDED": 1, "TOKEN": 2})
    );
}

#[tokio::test]
async fn node_that_does_not_answer_holds_nothing() {
    for is_connected in [false, true] {
        let scene = Scene::new(LostFiles, Deploy).await;
        *scene.cluster.server.agents.attach.lock() = match is_connected {
            true => Some(Box::new(|_| Box::pin(std::future::pending()))),
            false => None,
        };
        assert_eq!(scene.request(&[]).await, []);
    }
}

#[tokio::test]
async fn resizing_keeps_the_replica_and_raises_no_hazard() {
    let scene = Scene::new(LostFiles, Deploy).await;
    let before = scene.production().replicas;
    scene
        .post(&format!("{WEB}:scale"), &json!({"cpu": 0.7}))
        .await;
    scene.cluster.settle().await;
    let expected = before.into_keys().map(|id| (id, 2)).collect();
    assert_eq!(scene.production().replicas, expected);
}

#[tokio::test]
async fn update_starts_after_its_backup_and_a_rollback_needs_none() {
    let mut scene = Scene::new(NoBackup, Deploy).await;
    scene.cluster.backups_fail = false;
    assert_eq!(scene.request(&[]).await, []);
    let state = scene.cluster.server.store.state();
    assert_eq!(state.backups[&crate::support::key("web")].runs.len(), 1);

    let scene = Scene::new(NoBackup, Rollback).await;
    assert_eq!(scene.request(&[]).await, []);
}

#[test]
fn operations_that_take_accept_document_it() {
    let source = include_str!("../../../src/request/accept.rs");
    let (_, rest) = source.split_once("const OPERATIONS").unwrap();
    let (list, _) = rest.split_once("];").unwrap();
    let listed = Vec::from_iter(list.split('"').skip(1).step_by(2));
    assert!(listed.contains(&"deploy"), "{listed:?}");

    let document: Value = serde_json::from_slice(&optimus_api::openapi::document_json(1)).unwrap();
    let paths = document["paths"].as_object().unwrap().values();
    let operations = Vec::from_iter(paths.flat_map(|path| path.as_object().unwrap().values()));
    for id in listed {
        let operation = operations
            .iter()
            .find(|row| row["operationId"] == id)
            .expect(id);
        let mut bodies = operation["requestBody"]["content"]
            .as_object()
            .expect(id)
            .values();
        assert!(
            bodies.all(|body| has_accept(&document, &body["schema"])),
            "{id}"
        );
    }
}

fn has_accept(document: &Value, schema: &Value) -> bool {
    let referenced =
        (schema["$ref"].as_str()).and_then(|name| document.pointer(name.strip_prefix('#')?));
    let parts = ["allOf", "oneOf"]
        .into_iter()
        .filter_map(|name| schema[name].as_array());
    schema["properties"]["accept"].is_object()
        || parts
            .flatten()
            .chain(referenced)
            .any(|part| has_accept(document, part))
}

#[tokio::test]
async fn stopping_is_held_for_written_files() {
    for (path, mut body) in [
        (format!("{WEB}:stop"), json!({})),
        (format!("{WEB}:scale"), json!({"copies": 0})),
        (format!("{PROD}/stack:stop"), json!({})),
    ] {
        let scene = Scene::new(LostFiles, Deploy).await;
        let response = scene.cluster.server.post(&path, &body).await;
        assert_eq!(names(&response.json()), [LostFiles], "{path}");
        body["accept"] = json!([LostFiles]);
        scene.post(&path, &body).await;
        scene.cluster.settle().await;
        assert!(scene.production().replicas.is_empty(), "{path}");
    }
}

#[tokio::test]
async fn promotion_without_a_history_is_held_if_a_later_commit_went_straight_to_production() {
    let scene = Scene::new(OlderCode, Deploy).await;
    let deploy = async |version: u32, environment: &str| {
        let mut request = scene.deploy_request(version, environment);
        request["commit"] =
            json!({"sha": version.to_string().repeat(40), "author": "ben", "message": "Edit"});
        scene.post("/v1/deploy", &request).await;
        scene.cluster.settle().await;
    };
    let path = format!("{PROD}:promote");
    let promote = async || {
        names(
            &scene
                .cluster
                .server
                .post(&path, &json!({"from": "staging"}))
                .await
                .json(),
        )
    };
    deploy(2, "staging").await;
    deploy(3, "prod").await;
    assert_eq!(promote().await, [OlderCode]);
    deploy(4, "staging").await;
    assert_eq!(promote().await, []);
}

#[tokio::test]
async fn service_that_would_start_without_its_volume_is_held() {
    let added = |name: &str| {
        let volume = optimus_common::spec::image_volume_name(&name.parse().unwrap(), "/data");
        format!("'{} at /data'", volume.unwrap())
    };
    let own = || "'data at /data'".to_owned();
    for (before, name, after, expected) in [
        (added("web"), "web", own(), &[LostFiles][..]),
        (added("web"), "site", added("site"), &[LostFiles]),
        (added("web"), "site", added("web"), &[]),
        (own(), "web", String::new(), &[LostFiles]),
        (own(), "web", "'data at /files'".to_owned(), &[]),
        (own(), "web", "'restored at /data'".to_owned(), &[]),
    ] {
        let cluster = crate::leader::Cluster::start().await;
        let deploy = async |name: &str, volumes: &str| {
            let file = format!(
                "[service.{name}]
image = 'shop:1'
volumes = [{volumes}]"
            );
            let mut request = json!(crate::support::read_project_file(&file, "prod"));
            request["file"] = json!("shop:optimus.toml");
            names(&cluster.server.post("/v1/deploy", &request).await.json())
        };
        assert_eq!(deploy("web", &before).await, []);
        cluster.settle().await;
        assert_eq!(
            deploy(name, &after).await,
            expected,
            "{before}, then {name} with {after}"
        );
        cluster.server.stop().await;
    }
}
