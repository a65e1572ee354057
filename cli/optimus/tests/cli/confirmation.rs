//! Irreversible commands ask on a terminal, and act without asking in a script.

use serde_json::json;

use crate::fake::{FakeApi, Reply};
use crate::harness::TestEnv;

const ID: &str = "0193f7a2-5c1e-7b3a-9d44-2f6e8a1b9c07";

/// Each command, and the object that its warning must name.
const IRREVERSIBLE: [(&str, &str); 26] = [
    ("nodes rm host-7", "node host-7"),
    ("nodes join-token rm ID", "join token 8a1b9c07"),
    ("secret rm shop/prod/KEY", "secret shop/prod/KEY"),
    (
        "secret rotate shop/prod/KEY --random",
        "secret shop/prod/KEY",
    ),
    ("env rm shop/review", "environment shop/review"),
    ("pool rm gpu", "pool gpu"),
    ("quota rm shop", "quota of shop"),
    ("webhooks rm chat", "webhook chat"),
    ("otlp rm", "OTLP export"),
    ("notifications rm chat", "receiver chat"),
    ("domains cert rm wildcard", "certificate wildcard"),
    ("access users rm ana", "user ana"),
    ("access 2fa reset ana", "user ana"),
    ("access roles rm releaser", "role releaser"),
    ("access keys rm ID", "API key 8a1b9c07"),
    ("access invitations rm ID", "invitation 8a1b9c07"),
    ("access sessions rm ID", "session 8a1b9c07"),
    ("access providers rm staff", "provider staff"),
    ("access rotate-signing-key", "access tokens"),
    ("backup keys create", "recovery key"),
    ("backup keys rotate shop/prod", "shop/prod"),
    ("cluster leave --server 7", "server 7"),
    ("cluster resume", "restored state"),
    ("cluster rotate-ca", "cluster CA"),
    ("cluster root-key rotate", "root key"),
    ("context rm fake", "context `fake`"),
];

fn accepting_api() -> FakeApi {
    FakeApi::start(|_| Reply::json(json!({"index": 7, "changed": true})))
}

#[test]
fn a_declined_command_sends_nothing() {
    let fake = accepting_api();
    let cli = TestEnv::with(&fake);
    for (command, object) in IRREVERSIBLE {
        if !cfg!(feature = "host")
            && ["backup keys create", "cluster root-key rotate"].contains(&command.trim())
        {
            continue; // A client-only build lacks these commands.
        }
        let args: Vec<&str> = command
            .split(' ')
            .map(|word| if word == "ID" { ID } else { word })
            .collect();
        let out = cli.run_on_a_terminal(&args, "n\n").expect(1).out;
        assert!(
            out.contains("This will ") && out.contains(object) && out.contains("[y/N]"),
            "{command}: {out}"
        );
        // A rotation first reads who uses the secret, to warn about databases before it prompts.
        let mut requests = fake.requests();
        requests
            .retain(|request| request.method != "GET" || !request.target.ends_with("/secrets/KEY"));
        // The prompt for a node's removal names its volumes.
        requests.retain(|request| {
            request.method != "GET" || !request.target.ends_with("/nodes/host-7")
        });
        // The prompt for a new recovery key depends on whether the cluster has a bucket.
        requests.retain(|request| request.method != "GET" || !request.target.ends_with("/bucket"));
        assert!(requests.is_empty(), "{command}: {requests:?}");
    }
    assert!(cli.run(&["context"]).expect(0).out.contains("fake"));
}

#[test]
fn removal_proceeds_when_confirmed_with_yes_or_in_a_pipe() {
    for (args, path) in [
        (["nodes", "rm", "host-7"], "/v1/nodes/host-7"),
        (
            ["secret", "rm", "shop/prod/KEY"],
            "/v1/projects/shop/envs/prod/secrets/KEY",
        ),
    ] {
        let fake = accepting_api();
        let cli = TestEnv::with(&fake);
        let deletions = || fake.requests_to("DELETE", path).len();

        let out = cli.run_on_a_terminal(&args, "y\n").expect(0).out;
        assert!(out.contains("[y/N]") && deletions() == 1, "{out}");

        let out = cli
            .run_on_a_terminal(&[args.as_slice(), &["--yes"]].concat(), "")
            .expect(0)
            .out;
        assert!(!out.contains("This will") && deletions() == 2, "{out}");

        let ran = cli.run(&args).expect(0);
        assert!(
            !ran.err.contains("This will") && deletions() == 3,
            "{ran:?}"
        );
    }
}

#[test]
fn removing_a_user_warns_of_valid_join_tokens() {
    let fake = FakeApi::start(|_| {
        let at = "2026-01-01T00:00:00Z";
        let token =
            json!({"id": ID, "role": "agent", "uses_left": 1, "created_at": at, "expires_at": at});
        Reply::json(json!({"index": 7, "changed": true, "items": [token]}))
    });
    let cli = TestEnv::with(&fake);
    let ran = cli.run(&["access", "users", "rm", "ana"]).expect(0);
    assert!(ran.err.contains("1 join token is still valid"), "{ran:?}");
}
