//! The leader tasks around pipelines: polling, commit statuses and the removal of previews.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use optimus_api_types::pipelines::{
    GitHostKind, GitRef, PipelineStatus, PreviewSettings, PullRequestInfo, RepositorySettings,
};
use optimus_common::{Name, Span, Timestamp};
use optimus_core::routing_table;
use optimus_core::state::command::Plan;
use optimus_core::state::{
    ApplyResult, Command, PipelineChange, Preview, RepositoryCredentials, SecretVersion, State,
    VolumeKey, preview_environment,
};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::{self, TestResponse, TestServer};

/// The repository `acme/shop` on a stand-in for Gitea. It lists refs and pull requests, but serves no commits.
#[derive(Default)]
struct HostState {
    refs: BTreeMap<String, String>,
    pulls: Vec<Value>,
    statuses: Vec<Value>,
    ref_listings: usize,
    is_down: bool,
    rejects_statuses: bool,
}

impl HostState {
    fn respond(&mut self, path: &str, body: &[u8]) -> (u16, String) {
        match path.strip_prefix("/api/v1/repos/acme/shop/") {
            _ if self.is_down => (503, String::new()),
            Some("pulls") => (
                200,
                json!(
                    self.pulls
                        .iter()
                        .filter(|pull| pull["state"] == "open")
                        .collect::<Vec<_>>()
                )
                .to_string(),
            ),
            Some("pulls/7") => (200, self.pulls[0].to_string()),
            Some(_) if self.rejects_statuses => (503, String::new()),
            Some(resource) => {
                assert_eq!(resource, format!("statuses/{}", commit('f')));
                self.statuses.push(serde_json::from_slice(body).unwrap());
                (201, "{}".into())
            }
            None if path.ends_with("/info/refs") => {
                self.ref_listings += 1;
                let packet = |line: String| format!("{:04x}{line}", line.len() + 4);
                let refs: String = self
                    .refs
                    .iter()
                    .map(|(name, commit)| packet(format!("{commit} {name}\n")))
                    .collect();
                (
                    200,
                    format!(
                        "{}0000{refs}0000",
                        packet("# service=git-upload-pack\n".into())
                    ),
                )
            }
            None => (404, String::new()),
        }
    }
}

struct GitHost {
    url: String,
    state: Arc<Mutex<HostState>>,
}

impl GitHost {
    async fn start() -> Self {
        optimus_host::tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/acme/shop.git", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(HostState {
            refs: [("refs/tags/v1".to_owned(), commit('a'))].into(),
            ..HostState::default()
        }));
        let shared = state.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = shared.clone();
                let service =
                    hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
                        let shared = shared.clone();
                        async move {
                            let (parts, body) = request.into_parts();
                            let body = body.collect().await?.to_bytes();
                            let (status, text) = shared.lock().respond(parts.uri.path(), &body);
                            let content_type = if text.starts_with("00") {
                                "application/x-git-upload-pack-advertisement"
                            } else {
                                "application/json"
                            };
                            let response = hyper::Response::builder()
                                .status(status)
                                .header("content-type", content_type);
                            Ok::<_, hyper::Error>(
                                response.body(Full::new(Bytes::from(text))).unwrap(),
                            )
                        }
                    });
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        GitHost { url, state }
    }

    fn state(&self) -> MutexGuard<'_, HostState> {
        self.state.lock()
    }
}

fn commit(digit: char) -> String {
    digit.to_string().repeat(40)
}

fn shop() -> Name {
    Name::new("shop").unwrap()
}

async fn propose(server: &TestServer, change: PipelineChange) {
    let result = server
        .store
        .propose(Command::Pipeline {
            project: shop(),
            change,
        })
        .await
        .unwrap();
    assert!(matches!(result, ApplyResult::Done { .. }), "{result:?}");
}

async fn start_connected(host: &GitHost, poll_interval: Option<Span>) -> TestServer {
    let server = support::start().await.upgraded().await;
    let settings = RepositorySettings {
        url: host.url.clone(),
        host: GitHostKind::Gitea,
        api_url: None,
        directory: None,
        default_branch: "main".into(),
        environment: Name::new("prod").unwrap(),
        poll_interval,
        role: Name::new("developer").unwrap(),
        environments: vec![],
        previews: PreviewSettings {
            enabled: true,
            ..PreviewSettings::default()
        },
        cluster_url: Some("https://optimus.example".into()),
        allowed_refs: Default::default(),
        untrusted_authors: vec![],
    };
    let token = Some(Arc::new(SecretVersion {
        number: 1,
        sealed: b"nekot".to_vec(),
        created_at: Timestamp(0),
    }));
    let credentials = RepositoryCredentials {
        token,
        ..RepositoryCredentials::default()
    };
    propose(
        &server,
        PipelineChange::Connect {
            settings,
            credentials,
            data_key: None,
            hook_id: None,
            by: "user:ana".into(),
        },
    )
    .await;
    server
}

async fn wait_until(server: &TestServer, what: &str, condition: impl Fn(&State) -> bool) {
    let what = std::fmt::from_fn(|f| write!(f, "{what}: {:#?}", server.store.state().pipelines));
    optimus_test_support::until(&what, || condition(&server.store.state())).await;
}

async fn wait_for_first_poll(server: &TestServer) {
    wait_until(server, "the first poll", |state| {
        state.repository(&shop()).unwrap().heads.is_some()
    })
    .await;
}

#[tokio::test]
async fn polling_is_silent_until_a_ref_changes_and_survives_an_outage() {
    let host = GitHost::start().await;
    let server = start_connected(&host, Some(Span(20))).await;
    wait_for_first_poll(&server).await;
    let index = server.store.state().index;
    let listings = host.state().ref_listings;
    wait_until(&server, "more polls", |_| {
        host.state().ref_listings >= listings + 3
    })
    .await;
    assert_eq!(server.store.state().index, index);

    host.state().is_down = true;
    wait_until(&server, "the failure", |state| {
        state.repository(&shop()).unwrap().poll_failure.is_some()
    })
    .await;
    host.state().refs.insert("refs/tags/v2".into(), commit('b'));
    host.state().is_down = false;
    let has_recovered = |state: &State| {
        state.pipeline_run(&shop(), 1).is_some()
            && state.repository(&shop()).unwrap().poll_failure.is_none()
    };
    wait_until(&server, "a run", has_recovered).await;
    let runs: Vec<_> = server
        .store
        .state()
        .pipeline_runs(&shop())
        .map(|run| (run.git_ref.clone(), run.announced.clone()))
        .collect();
    assert_eq!(
        runs,
        [(GitRef::Tag { name: "v2".into() }, Some(commit('b')))]
    );
}

#[tokio::test]
async fn polled_pull_request_reports_its_status_after_a_failure_and_is_closed() {
    let host = GitHost::start().await;
    let server = start_connected(&host, Some(Span(20))).await;
    wait_for_first_poll(&server).await;
    host.state().rejects_statuses = true;
    let head = json!({"ref": "fix", "sha": commit('f'), "repo": {"id": 2}});
    host.state().pulls.push(json!({"number": 7, "state": "open", "head": head, "base": {"ref": "main", "repo": {"id": 1}}}));
    wait_until(&server, "the failure", |state| {
        state.repository(&shop()).unwrap().report_failure.is_some()
    })
    .await;
    assert_eq!(
        server
            .store
            .state()
            .pipeline_run(&shop(), 1)
            .unwrap()
            .status,
        PipelineStatus::Waiting
    );
    assert!(
        server.store.state().preview(&shop(), 7).is_none(),
        "a fork has no preview before its approval"
    );

    host.state().rejects_statuses = false;
    wait_until(&server, "the recovery", |state| {
        state.repository(&shop()).unwrap().report_failure.is_none()
    })
    .await;
    let expected = json!({
        "context": "optimus/shop/preview", "state": "pending", "description": "Run 1 is waiting for approval",
        "target_url": "https://optimus.example/pipelines/shop/1",
    });
    assert_eq!(host.state().statuses, [expected]);

    host.state().pulls[0]["state"] = json!("closed");
    wait_until(&server, "the final status", |_| {
        host.state().statuses.len() == 2
    })
    .await;
    assert_eq!(
        host.state().statuses[1]["description"],
        "Run 1 was cancelled"
    );
}

/// Adds a preview without a run.
pub fn add_preview(server: &TestServer, number: u64, expires_at: Timestamp) {
    let pull_request = PullRequestInfo {
        number,
        title: "Fix".into(),
        author: "ana".into(),
        branch: "fix".into(),
        fork: false,
    };
    let environment = preview_environment(number);
    let row = Preview {
        project: shop(),
        environment,
        pull_request,
        url: None,
        run: 1,
        created_at: Timestamp(0),
        expires_at,
        removing: None,
    };
    server.memory.edit(|state| {
        drop(
            state
                .pipelines
                .previews
                .insert((shop(), number), Arc::new(row)),
        )
    });
}

async fn put(server: &TestServer, path: &str, body: Value) {
    let response = server
        .request("PUT", &format!("/v1/projects/shop/envs/{path}"))
        .json(&body)
        .send()
        .await
        .unwrap();
    let response = TestResponse::read(response).await;
    assert_eq!(response.status, 200, "{}", response.json_or_text());
}

#[tokio::test]
async fn closed_and_expired_previews_are_removed_and_nothing_else() {
    let host = GitHost::start().await;
    let server = start_connected(&host, None).await;
    wait_for_first_poll(&server).await;
    let tomorrow = server.store.env.clock.now() + Span::secs(24 * 3600);
    // `pr-4` is a user's own environment.
    for environment in ["pr-1", "pr-2", "pr-3", "pr-4"] {
        put(
            &server,
            &format!("{environment}/secrets/KEY"),
            json!({"value": "hush"}),
        )
        .await;
        put(
            &server,
            &format!("{environment}/volumes/data"),
            json!({"node": "host-1"}),
        )
        .await;
        let request = json!({"project": "shop", "environment": environment, "workloads": {"web": support::spec()}});
        assert_eq!(server.post("/v1/deploy", &request).await.status, 200);
    }
    for (number, expires_at) in [(1, tomorrow), (2, Timestamp(0)), (3, tomorrow)] {
        add_preview(&server, number, expires_at);
    }
    for number in [1, 4] {
        propose(&server, PipelineChange::ClosePullRequest { number }).await;
    }
    let removing = |state: &State| {
        state
            .workloads
            .values()
            .map(|row| row.removing)
            .collect::<Vec<_>>()
    };
    wait_until(&server, "the workloads' removal", |state| {
        removing(state) == [true, true, false, false]
    })
    .await;
    assert_eq!(
        server.store.state().volumes.len(),
        4,
        "volumes stay until their workloads are gone"
    );

    // The reconciler deletes a workload once it has no replicas.
    let remove = server
        .store
        .state()
        .workloads
        .values()
        .filter(|row| row.removing)
        .map(|row| row.key.clone())
        .collect();
    server
        .store
        .propose(Command::Plan(Plan {
            remove,
            ..Plan::default()
        }))
        .await
        .unwrap();
    wait_until(&server, "the previews' removal", |state| {
        state.previews(&shop()).count() == 1
    })
    .await;
    let state = server.store.state();
    let volume_environment = |key: &VolumeKey| key.environment.to_string();
    assert_eq!(
        state
            .volumes
            .keys()
            .map(volume_environment)
            .collect::<Vec<_>>(),
        ["pr-3", "pr-4"]
    );
    assert_eq!(
        state
            .secrets
            .keys()
            .map(|key| key.scope.environment.as_str())
            .collect::<Vec<_>>(),
        ["pr-3", "pr-4"]
    );
    assert_eq!(
        state
            .environments
            .keys()
            .map(|key| key.environment.as_str())
            .collect::<Vec<_>>(),
        ["pr-3", "pr-4"]
    );
}

#[tokio::test]
async fn preview_cannot_use_a_project_wide_grant_or_be_promoted() {
    let host = GitHost::start().await;
    let server = start_connected(&host, None).await;
    wait_for_first_poll(&server).await;
    let mut request = support::project(&["web"]);
    request["workloads"]["web"]["network"] = json!({"allow_from": [{"project": "shop"}]});
    assert_eq!(server.post("/v1/deploy", &request).await.status, 200);
    let before = server.store.state();
    add_preview(&server, 7, server.store.env.clock.now() + Span::secs(3600));
    let now = server.store.state();
    let web = support::key("web");
    let caller = optimus_common::WorkloadKey {
        environment: preview_environment(7),
        ..web.clone()
    };
    assert_eq!(
        [&before, &now].map(|state| routing_table::service(state, &web).unwrap().admits(&caller)),
        [true, false]
    );
    assert!(
        routing_table::affected(&before, &now)
            .services
            .contains(&web)
    );

    let refused = server
        .post(
            "/v1/projects/shop/envs/prod:promote",
            &json!({"from": "pr-7"}),
        )
        .await;
    assert!(
        refused.status == 409 && refused.json_or_text().contains("is a preview"),
        "{}",
        refused.json_or_text()
    );
}

#[tokio::test]
async fn connection_with_a_webhook_catches_up_on_pull_requests() {
    let host = GitHost::start().await;
    let server = start_connected(&host, None).await;
    wait_for_first_poll(&server).await;
    add_preview(&server, 7, server.store.env.clock.now() + Span::secs(3600));
    let pull = |number: u64, state: &str| {
        let head = json!({"ref": "bump", "sha": commit('f'), "repo": {"id": 1}});
        json!({"number": number, "state": state, "user": {"login": "dependabot[bot]"}, "head": head, "base": {"repo": {"id": 1}}})
    };
    host.state().pulls = vec![pull(7, "closed"), pull(2, "open")];
    // Connecting again restarts the schedule, as a new leader does.
    let row = server.store.state().repository(&shop()).unwrap().clone();
    let reconnect = PipelineChange::Connect {
        settings: row.settings.clone(),
        credentials: row.credentials.clone(),
        data_key: None,
        hook_id: None,
        by: "user:ana".into(),
    };
    propose(&server, reconnect).await;
    wait_until(
        &server,
        "the closure, and a run that needs approval",
        |state| {
            state.preview(&shop(), 7).is_none()
                && state
                    .pipeline_run(&shop(), 1)
                    .is_some_and(|run| run.is_fork())
        },
    )
    .await;
}
