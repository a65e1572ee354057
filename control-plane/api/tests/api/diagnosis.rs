//! The diagnosis routes, and what they show to whom.

use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::reason::Exit;
use optimus_common::{Reason, Span};
use optimus_core::state::Command;
use serde_json::json;

use crate::support::{FakeLogs, WEB};
use crate::users::start_upgraded;

#[tokio::test]
async fn log_lines_need_the_logs_permission() {
    let server = start_upgraded().await;
    server.deploy(&["web"]).await;
    let replica = server.place_replica("web", 0).await;
    let node = server.store.state().allocs[&replica].node;
    let at = server.store.env.clock.now();
    let exit = Exit {
        code: Some(1),
        signal: None,
        oom: None,
        at,
        ran_for: Span::secs(1),
    };
    let last_exit = Some(exit.clone());
    let reason = Some(Reason::Exited { exit });
    let status = AllocStatus {
        seq: 1,
        phase: Phase::Backoff,
        last_exit,
        reason,
        ..AllocStatus::unknown(replica)
    };
    server
        .store
        .propose(Command::Report {
            node,
            statuses: vec![status],
            gone: vec![],
        })
        .await
        .unwrap();
    server.agents.outputs.lock().insert(
        replica,
        FakeLogs::Lines(vec![(at.0, "No module named 'hunter2'")]),
    );

    let path = format!("{WEB}:diagnose");
    let diagnosis = server.get(&path).await.json();
    assert_eq!(
        diagnosis["findings"][0]["cause"], "missing_dependency",
        "{diagnosis}"
    );
    assert_eq!(diagnosis["log_lines"], json!(["No module named 'hunter2'"]));

    server
        .add_user("ana", &[("viewer", Some("shop"), Some("prod"))])
        .await;
    let ana = server.create_api_key("ana", json!({})).await;
    for path in [path.as_str(), "/v1/diagnosis"] {
        let text = server
            .request_as(&ana, "GET", path)
            .await
            .json()
            .to_string();
        assert!(
            text.contains("missing_dependency") && !text.contains("hunter2"),
            "{path}: {text}"
        );
    }
    assert_eq!(
        server.get("/v1/diagnosis?project=blog").await.json(),
        json!({"items": [], "checked": 0, "skipped": 0})
    );
    assert_eq!(
        server
            .get("/v1/projects/shop/envs/prod/workloads/other:diagnose")
            .await
            .status,
        404
    );
}
