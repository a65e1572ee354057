//! Mistakes in the commands for alerts and notifications.

use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::{TestEnv, page};

#[test]
fn silencing_an_unknown_rule_prints_a_warning() {
    let fake = FakeApi::start(|request| {
        if request.method == "POST" {
            let at = "2026-01-01T00:00:00.000Z";
            return Reply::json(
                json!({"id": "7be2c4409a1f", "comment": "", "created_by": "ana", "created_at": at, "ends_at": at}),
            );
        }
        let rule = json!({"name": "crash-loop", "scope": {}, "source": "default", "spec": {"condition": "crash_loop"}});
        Reply::json(page(if request.target.contains("crash-loop") {
            vec![rule]
        } else {
            vec![]
        }))
    });
    let cli = TestEnv::with(&fake);
    for (rule, is_unknown) in [("crash-loop", false), ("crash-lop", true)] {
        let err = cli
            .run(&["alerts", "silence", "--rule", rule])
            .expect(0)
            .err;
        assert_eq!(
            err.contains("warning: no alert rule is named"),
            is_unknown,
            "{err}"
        );
    }
}

#[test]
fn missing_receiver_url_is_named_in_the_error() {
    let fake = FakeApi::start(|_| Reply::json(json!({})));
    let err = TestEnv::with(&fake)
        .run(&["notifications", "add", "chat", "--kind", "slack"])
        .expect(2)
        .err;
    assert!(err.contains("`URL for receiver chat` is required"), "{err}");
}
