//! Repository connections, pipeline runs and git webhooks.
//!
//! The git host never completes a fetch here, so runs stay in their first stage. [`crate::hazards`] and the end-to-end tests
//! cover later stages.

mod authority;
pub mod git_host;
mod hooks;
mod repositories;
mod runs;
mod tokens;

use ring::hmac;
use serde_json::{Value, json};

use crate::support::{TestResponse, TestServer};
use crate::users::start_upgraded;
use git_host::GitHost;

pub const REPOSITORY: &str = "/v1/projects/shop/repository";
pub const RUNS: &str = "/v1/projects/shop/pipeline-runs";
const HOOK: &str = "/v1/git-hooks/shop";

/// A server whose project `shop` is connected to a git host, with previews and a manually added webhook.
struct Connected {
    server: TestServer,
    host: GitHost,
    secret: String,
}

impl Connected {
    async fn start() -> Self {
        Self::on(start_upgraded().await).await
    }

    async fn on(server: TestServer) -> Self {
        let host = GitHost::start().await;
        let connected = server
            .post(
                REPOSITORY,
                &json!({"url": host.url(), "previews": {"enabled": true}}),
            )
            .await;
        assert_eq!(connected.status, 200, "{}", connected.json());
        host.state().stalls_git = true;
        Connected {
            server,
            host,
            secret: connected.json()["webhook_secret"]
                .as_str()
                .unwrap()
                .to_owned(),
        }
    }

    /// Sends a correctly signed delivery that must be accepted, and returns the response.
    async fn deliver(&self, event: &str, payload: &Value) -> Value {
        let response =
            send_delivery(&self.server, HOOK, &self.secret, event, payload.to_string()).await;
        assert_eq!(response.status, 200, "{}", response.json());
        response.json()
    }

    async fn run(&self, number: u64) -> Value {
        self.server.get(&format!("{RUNS}/{number}")).await.json()
    }
}

/// Sends a delivery as Gitea does.
async fn send_delivery(
    server: &TestServer,
    path: &str,
    secret: &str,
    event: &str,
    body: String,
) -> TestResponse {
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
        body.as_bytes(),
    );
    let signature: String = tag
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let request = server
        .anonymous("POST", path)
        .header("x-gitea-event", event)
        .header("x-gitea-signature", signature);
    TestResponse::read(request.body(body).send().await.unwrap()).await
}

/// Adds a user with a role in a project, and returns an API key.
async fn add_member(server: &TestServer, name: &str, role: &str, project: &str) -> String {
    server.add_user(name, &[(role, Some(project), None)]).await;
    server.create_api_key(name, json!({})).await
}

async fn post_as(server: &TestServer, key: &str, path: &str, body: &Value) -> TestResponse {
    TestResponse::read(
        server
            .anonymous("POST", path)
            .bearer_auth(key)
            .json(body)
            .send()
            .await
            .unwrap(),
    )
    .await
}

/// Returns a commit hash that repeats one digit.
fn sha(digit: char) -> String {
    digit.to_string().repeat(40)
}

/// Returns the payload for pull request 5.
fn pull_request(action: &str, commit: char, fork: bool) -> Value {
    json!({"action": action, "pull_request": {
        "number": 5, "state": if action == "closed" { "closed" } else { "open" }, "title": "<b>Add a cart</b>", "user": {"login": "ana"},
        "head": {"ref": "cart", "sha": sha(commit), "repo": {"id": if fork { 2 } else { 1 }}},
        "base": {"ref": "trunk", "repo": {"id": 1}},
    }})
}
