//! Tests of `optimus cluster rotate-ca`: starting, watching and aborting a rotation, and storing the new CAs.

use std::sync::atomic::{AtomicUsize, Ordering};

use optimus_api_types::v1::{ActionResponse, CaPhase, CaRotation, ClusterView};
use optimus_common::{ClusterId, Span, Timestamp};
use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::TestEnv;

fn view(ca: u32, rotation: Option<&str>, ca_pem: &str) -> ClusterView {
    let rotation = rotation.map(|text| CaRotation {
        from: 0,
        to: 1,
        phase: CaPhase::Announce,
        started_at: Timestamp(0),
        phase_since: Timestamp(0),
        waited: Span(0),
        left: Span(3_600_000),
        overlap: Span(60_000),
        waits_for: vec![],
        text: text.into(),
    });
    let ca_pem = ca_pem.to_owned();
    let cluster = ClusterId(uuid::Uuid::nil());
    ClusterView {
        cluster,
        leader: Some(1),
        term: 1,
        last_log: 1,
        version: 3,
        servers: vec![],
        ca,
        ca_pem,
        rotation,
        warnings: vec![],
    }
}

/// Starts a fake cluster that returns these views in order.
fn cluster(views: Vec<ClusterView>) -> FakeApi {
    let polls = AtomicUsize::new(0);
    FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("GET", "/v1/cluster") => {
                let poll = polls.fetch_add(1, Ordering::Relaxed).min(views.len() - 1);
                Reply::json(views[poll].clone())
            }
            ("POST", "/v1/cluster:rotate-ca") => Reply::json(ActionResponse {
                report: None,
                others: vec![],
                index: 5,
                deployment: None,
                changed: true,
                hazards: vec![],
            }),
            _ => Reply::problem(404, "OPT-1104", "no such thing"),
        },
    )
}

#[test]
fn rotation_is_started_and_watched_to_completion() {
    let fake = cluster(vec![
        view(0, None, ""),
        view(0, Some("announced; s2 lags"), ""),
        view(1, Some("signs"), ""),
        view(1, None, "the new CA"),
    ]);
    let cli = TestEnv::with(&fake);
    let output = cli
        .run(&["cluster", "rotate-ca", "--watch", "--overlap", "2d"])
        .expect(0);
    assert!(
        output.err.contains("announced; s2 lags\nsigns\nrotation complete: CA 1 is in use, and the previous CA is no longer trusted"),
        "{}",
        output.err
    );
    let status = cli.run(&["cluster", "status"]);
    assert_ne!(
        status.code, 0,
        "the context must trust only the new CA, which did not sign the fake server's certificate"
    );
}

#[test]
fn watch_follows_a_running_rotation_and_fails_if_it_is_aborted() {
    let fake = cluster(vec![view(0, Some("announced"), ""), view(0, None, "")]);
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["cluster", "rotate-ca", "--watch"]).expect(1);
    assert!(
        output.err.contains("the CA rotation was aborted")
            && !output.err.contains("started the CA rotation;"),
        "{}",
        output.err
    );
}

#[test]
fn flags_are_sent_to_the_server() {
    let fake = cluster(vec![view(0, None, "")]);
    let cli = TestEnv::with(&fake);
    for (flags, body) in [
        (vec![], json!({ "force": false, "abort": false })),
        (vec!["--abort"], json!({ "force": false, "abort": true })),
        (vec!["--force"], json!({ "force": true, "abort": false })),
        (
            vec!["--overlap", "2d"],
            json!({ "force": false, "abort": false, "overlap": "2d" }),
        ),
    ] {
        cli.run(&[&["cluster", "rotate-ca"], flags.as_slice()].concat())
            .expect(0);
        let request = fake.requests();
        assert_eq!(request.last().unwrap().body, body);
    }
    cli.run(&["cluster", "rotate-ca", "--abort", "--force"])
        .expect(2);
}
