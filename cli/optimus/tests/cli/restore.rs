//! Tests of how `optimus backup restore` follows a restore and checks its result.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;

use crate::commands::shop;
use crate::fake::{FakeApi, Reply};
use crate::harness::*;

const PREVIEWED: &str = "2026-05-04T12:30:12.000Z";
const RESTORE: [&str; 6] = ["backup", "restore", "shop/prod/api", "--at", "0s", "--yes"];

/// Starts an API that is unavailable once during a restore, which then ends at `delivered`.
fn api(delivered: &'static str) -> FakeApi {
    let has_restarted = AtomicBool::new(false);
    FakeApi::start(move |request| {
        let run = |phase: &str| {
            json!({
                "key": key("shop/prod/api"), "number": 2, "task": "restore", "trigger": optimus_api_types::v1::RunTrigger::Request,
                "phase": phase, "created_at": PREVIEWED,
                "message": format!("the last included change is from {delivered}; the WAL ends there"),
            })
        };
        match request.path().rsplit('/').next().unwrap() {
            "api:preview-restore" => Reply::json(json!({
                "files": 1, "bytes": 1, "reached": {"last": PREVIEWED},
                "backup": {
                    "id": "abcdef", "at": "2026-05-04T03:00:00.000Z", "node": id(1), "node_name": "host-1", "volumes": [],
                    "files": 1, "bytes": 1, "stored_bytes": 1, "continuous": true,
                },
            })),
            "api:restore" => Reply::json(json!({"index": 7, "run": run("working")})),
            "2" => match has_restarted.swap(true, Ordering::Relaxed) {
                true => Reply::json(run("succeeded")),
                false => Reply::problem(503, "OPT-1110", "no leader"),
            },
            _ => shop(request),
        }
    })
}

#[test]
fn restore_is_followed_across_a_server_restart() {
    let fake = api(PREVIEWED);
    let err = TestEnv::with(&fake).run(&RESTORE).expect(0).err;
    assert!(
        err.contains("continues; reconnecting") && err.contains("done in"),
        "{err}"
    );
}

#[test]
fn restore_fails_if_it_ends_before_the_previewed_change() {
    let fake = api("2026-05-04T12:30:00.000Z");
    let err = TestEnv::with(&fake).run(&RESTORE).expect(1).err;
    assert!(err.contains("ended earlier than previewed"), "{err}");
}
