//! The requests to each host's REST API.

use optimus_common::model::pipelines::GitHostKind::{self, Gitea, Github, Gitlab};
use serde_json::{Value, json};

use super::{COMMIT, Request, Response, StandIn, TOKEN, client, secret};
use crate::git::hosts::{CommitState, CommitStatus, HostApi};
use crate::git::{GitError, Remote, RemoteUrl};

const HOOK_URL: &str = "https://optimus.example/hook";
/// Each host with the path of its repository resource.
const HOSTS: [(GitHostKind, &str); 3] = [
    (Github, "/api/v3/repos/acme/shop"),
    (Gitea, "/api/v1/repos/acme/shop"),
    (Gitlab, "/api/v4/projects/acme%2Fshop"),
];

fn api(server: &StandIn, host: GitHostKind) -> HostApi {
    client().host_api(&server.remote(host)).unwrap()
}

fn body(request: &Request) -> Value {
    serde_json::from_slice(&request.body).unwrap()
}

fn status(state: CommitState) -> CommitStatus {
    CommitStatus {
        context: "optimus/shop".into(),
        state,
        description: "x".repeat(300),
        url: Some("https://optimus.example/run".into()),
        ref_name: Some("main".into()),
    }
}

#[tokio::test]
async fn statuses_use_each_hosts_route_token_and_states() {
    let server = StandIn::start(|_| Response::new(201, "{}")).await;
    for (host, base) in HOSTS {
        let api = api(&server, host);
        for (state, on_github, on_gitlab) in [
            (CommitState::Pending, "pending", "pending"),
            (CommitState::Running, "pending", "running"),
            (CommitState::Success, "success", "success"),
            (CommitState::Failure, "failure", "failed"),
            (CommitState::Cancelled, "error", "canceled"),
        ] {
            api.post_status(COMMIT, &status(state)).await.unwrap();
            let request = server.take_requests().pop().unwrap();
            assert_eq!(request.line, format!("POST {base}/statuses/{COMMIT}"));
            assert_eq!(
                request.headers["authorization"],
                format!("{} {TOKEN}", if host == Gitea { "token" } else { "Bearer" })
            );
            let sent = body(&request);
            assert_eq!(
                sent["state"],
                if host == Gitlab { on_gitlab } else { on_github }
            );
            assert_eq!(
                sent[if host == Gitlab { "name" } else { "context" }],
                "optimus/shop"
            );
            assert_eq!(sent["target_url"], "https://optimus.example/run");
            assert_eq!(sent["description"].as_str().unwrap().len(), 140);
        }
    }
}

#[tokio::test]
async fn repeated_status_is_not_an_error_on_gitlab() {
    let server = StandIn::start(|_| {
        Response::new(
            400,
            json!({ "message": "Cannot transition status via :run from :running" }),
        )
    })
    .await;
    assert_eq!(
        api(&server, Gitlab)
            .post_status(COMMIT, &status(CommitState::Running))
            .await,
        Ok(())
    );
}

#[tokio::test]
async fn status_link_is_omitted_if_too_long_for_gitlab() {
    let server = StandIn::start(|_| Response::new(201, "{}")).await;
    for (host, length, has_link) in [
        (Gitlab, 255, true),
        (Gitlab, 256, false),
        (Github, 256, true),
    ] {
        let linked = CommitStatus {
            url: Some(format!("{HOOK_URL:x<length$}")),
            ..status(CommitState::Success)
        };
        api(&server, host)
            .post_status(COMMIT, &linked)
            .await
            .unwrap();
        assert_eq!(
            body(server.take_requests().last().unwrap())["target_url"].is_string(),
            has_link,
            "{host:?}, {length}"
        );
    }
}

#[tokio::test]
async fn rejected_status_reports_the_cause() {
    for (host, code, reply, cause) in [
        (
            Github,
            422,
            json!({ "message": "Validation Failed", "errors": [{ "field": "state", "code": "invalid" }] }),
            "invalid",
        ),
        (
            Gitlab,
            400,
            json!({ "message": { "target_url": ["is blocked"] } }),
            "is blocked",
        ),
        (
            Gitlab,
            404,
            json!({ "message": "404 References for commit Not Found" }),
            "on no branch",
        ),
        (Gitlab, 405, json!({}), "has moved"),
    ] {
        let server = StandIn::start(move |_| Response::new(code, &reply)).await;
        let error = api(&server, host)
            .post_status(COMMIT, &status(CommitState::Success))
            .await
            .unwrap_err();
        assert!(
            !error.is_transient() && error.to_string().contains(cause),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn registering_a_webhook_replaces_only_the_one_with_the_same_url() {
    let hook = |id: u64, url: &str| json!({ "id": id, "url": url, "config": { "url": url } });
    let hooks = json!([hook(1, "https://other.example/"), hook(2, HOOK_URL)]);
    let respond = move |request: &Request| match request.line.split(' ').next().unwrap() {
        "GET" => Response::new(200, &hooks),
        "POST" => Response::new(201, json!({ "id": 3 })),
        _ => Response::new(404, ""),
    };
    let server = StandIn::start(respond).await;
    for (host, base) in HOSTS {
        assert_eq!(
            api(&server, host)
                .register_webhook(HOOK_URL, &secret("shared"))
                .await,
            Ok(3)
        );
        let requests = server.take_requests();
        let changes: Vec<String> = requests[1..]
            .iter()
            .map(|request| request.line.clone())
            .collect();
        assert_eq!(
            changes,
            [
                format!("DELETE {base}/hooks/2"),
                format!("POST {base}/hooks")
            ]
        );
        let events = ["push", "pull_request"];
        let config = json!({ "url": HOOK_URL, "content_type": "json", "secret": "shared" });
        let expected = match host {
            Github => json!({ "name": "web", "active": true, "events": events, "config": config }),
            Gitea => json!({ "type": "gitea", "active": true, "events": events, "config": config }),
            _ => {
                json!({ "url": HOOK_URL, "token": "shared", "push_events": true, "tag_push_events": true, "merge_requests_events": true })
            }
        };
        assert_eq!(body(&requests[2]), expected);
    }
}

#[tokio::test]
async fn deploy_keys_are_read_only() {
    let server = StandIn::start(|_| Response::new(201, json!({ "id": 5 }))).await;
    for (host, base) in HOSTS {
        assert_eq!(
            api(&server, host)
                .add_deploy_key("Optimus", "ssh-ed25519 AAAA")
                .await,
            Ok(5)
        );
        let request = server.take_requests().remove(0);
        let (path, flag, value) = if host == Gitlab {
            ("deploy_keys", "can_push", false)
        } else {
            ("keys", "read_only", true)
        };
        assert_eq!(request.line, format!("POST {base}/{path}"));
        assert_eq!(
            body(&request),
            json!({ "title": "Optimus", "key": "ssh-ed25519 AAAA", flag: value })
        );
    }
}

#[tokio::test]
async fn open_pull_requests_are_read_from_every_page() {
    let respond = |request: &Request| {
        let number: u64 = request.line.rsplit('=').next().unwrap().parse().unwrap();
        let item = if request
            .line
            .contains("/merge_requests?state=opened&per_page=50&")
        {
            json!({ "iid": number, "state": "opened", "sha": COMMIT, "source_project_id": number, "target_project_id": 1 })
        } else {
            assert!(
                request.line.contains("/pulls?state=open&"),
                "{}",
                request.line
            );
            let head = json!({ "ref": "fix", "sha": COMMIT, "repo": { "id": number } });
            json!({ "number": number, "state": "open", "head": head, "base": { "repo": { "id": 1 } } })
        };
        let link = if number == 1 {
            "<https://git.example/>; rel=\"next\""
        } else {
            "<https://git.example/>; rel=\"first\""
        };
        Response::new(200, json!([item])).header("link", link)
    };
    let server = StandIn::start(respond).await;
    for (host, _) in HOSTS {
        let requests = api(&server, host).open_pull_requests().await.unwrap();
        let found: Vec<_> = requests
            .iter()
            .map(|request| (request.number, request.commit.as_str(), request.is_fork))
            .collect();
        assert_eq!(found, [(1, COMMIT, false), (2, COMMIT, true)], "{host:?}");
    }
}

#[tokio::test]
async fn only_outages_and_rate_limits_are_transient() {
    // The number of the pull request selects the response.
    let respond = |request: &Request| match request
        .line
        .rsplit('/')
        .next()
        .unwrap()
        .parse::<u16>()
        .unwrap()
    {
        1 => Response::new(403, "{}").header("x-ratelimit-remaining", "0"),
        2 => Response::new(403, json!({ "message": "secondary rate limit exceeded" }))
            .header("x-ratelimit-remaining", "4000"),
        status => Response::new(
            status,
            json!({ "message": format!("no access for {TOKEN}") }),
        ),
    };
    let server = StandIn::start(respond).await;
    for (number, is_transient) in [
        (1, true),
        (2, true),
        (429, true),
        (502, true),
        (200, false),
        (401, false),
        (403, false),
        (404, false),
    ] {
        let error = api(&server, Github).pull_request(number).await.unwrap_err();
        assert!(
            error.is_transient() == is_transient && !error.to_string().contains(TOKEN),
            "{number}: {error:?}"
        );
    }
    let anonymous = client()
        .host_api(&Remote {
            token: None,
            ..server.remote(Github)
        })
        .unwrap();
    assert!(matches!(
        anonymous.remove_webhook(204).await,
        Err(GitError::Denied(_))
    ));
}

#[tokio::test]
async fn gitlab_under_a_subpath_keeps_its_subgroups() {
    let server = StandIn::start(|_| Response::new(204, "")).await;
    let url = RemoteUrl::parse(&format!("{}/code/acme/team/shop.git", server.origin)).unwrap();
    let remote = Remote {
        url,
        api_url: Some(format!("{}/code/api/v4/", server.origin)),
        ..server.remote(Gitlab)
    };
    client()
        .host_api(&remote)
        .unwrap()
        .remove_webhook(1)
        .await
        .unwrap();
    assert_eq!(
        server.take_requests()[0].line,
        "DELETE /code/api/v4/projects/acme%2Fteam%2Fshop/hooks/1"
    );
}

#[tokio::test]
async fn self_hosted_servers_are_detected_by_their_version_route() {
    for (route, expected) in [
        ("GET /api/v1/version", Gitea),
        ("GET /api/v4/version", Gitlab),
        ("GET /api/v3/meta", Github),
        ("", GitHostKind::Git),
    ] {
        let respond = move |request: &Request| {
            Response::new(
                if request.line == route { 200 } else { 404 },
                json!({ "version": "1", "installed_version": "3.17.0" }),
            )
        };
        let server = StandIn::start(respond).await;
        assert_eq!(
            client().detect_host(&server.remote(GitHostKind::Git)).await,
            expected
        );
    }
}

#[test]
fn github_enterprise_cloud_is_known_by_its_domain() {
    for url in [
        "https://acme.ghe.com/acme/shop",
        "acme@acme.ghe.com:acme/shop.git",
    ] {
        let url = RemoteUrl::parse(url).unwrap();
        assert_eq!(url.known_host(), Some(Github));
        assert_eq!(
            url.default_api_url(Github).unwrap(),
            "https://api.acme.ghe.com"
        );
    }
}

#[tokio::test]
async fn gitlab_status_ends_in_the_pipeline_where_it_began() {
    let jobs = json!([
        { "status": "running", "ref": "main", "pipeline_id": 7 },
        { "status": "success", "ref": "main", "pipeline_id": 8 },
        { "status": "running", "ref": "other", "pipeline_id": 9 },
    ]);
    let server = StandIn::start(move |_| Response::new(200, &jobs)).await;
    api(&server, Gitlab)
        .post_status(COMMIT, &status(CommitState::Success))
        .await
        .unwrap();
    let requests = server.take_requests();
    assert!(requests[0].line.contains("/statuses?name=optimus%2Fshop&"));
    assert_eq!(body(&requests[1])["pipeline_id"], 7);
    assert_eq!(body(&requests[1])["ref"], "main");
}

#[tokio::test]
async fn no_request_is_sent_while_the_rate_limit_is_exceeded() {
    for (host, status) in [(Github, 403), (Gitlab, 429)] {
        let server =
            StandIn::start(move |_| Response::new(status, "{}").header("retry-after", "30")).await;
        let git = client();
        for _ in 0..3 {
            let error = git
                .list_repositories(&server.remote(host), 1)
                .await
                .unwrap_err();
            assert!(error.is_transient(), "{error:?}");
        }
        assert_eq!(server.take_requests().len(), 1);
        let other_token = Remote {
            token: Some(secret("other")),
            ..server.remote(host)
        };
        git.list_repositories(&other_token, 1).await.unwrap_err();
        assert_eq!(server.take_requests().len(), 1);
    }
}

#[tokio::test]
async fn repositories_are_listed_by_page() {
    let server = StandIn::start(|request| {
        let field = if request.line.contains("/v4/") {
            "path_with_namespace"
        } else {
            "full_name"
        };
        let response = Response::new(200, json!([{ field: "acme/shop" }]));
        match request.line.ends_with("&page=1") {
            true => response.header("link", r#"<https://git.example/?page=2>; rel="next""#),
            false => response.header("link", r#"<https://git.example/?page=1>; rel="prev""#),
        }
    })
    .await;
    for (host, route) in [
        (Github, "/api/v3/user/repos?per_page=100"),
        (Gitea, "/api/v1/user/repos?limit=50"),
        (
            Gitlab,
            "/api/v4/projects?membership=true&simple=true&order_by=id&per_page=100",
        ),
    ] {
        for number in [1, 2] {
            let page = client()
                .list_repositories(&server.remote(host), number)
                .await
                .unwrap();
            assert_eq!(
                (page.names, page.has_next_page),
                (vec!["acme/shop".to_owned()], number == 1)
            );
            assert_eq!(
                server.take_requests()[0].line,
                format!("GET {route}&page={number}")
            );
        }
    }
}

#[tokio::test]
async fn comment_is_found_on_a_later_page_and_recreated_after_its_deletion() {
    let server = StandIn::start(|request| match request.line.split(' ').next().unwrap() {
        "GET" if request.line.ends_with("&page=1") => {
            Response::new(200, json!([{ "id": 3, "body": "> <!-- own -->" }]))
                .header("link", r#"<https://git.example/?page=2>; rel="next""#)
        }
        "GET" => Response::new(200, json!([{ "id": 4, "body": "<!-- own -->\nold" }])),
        "POST" => Response::new(201, json!({ "id": 9 })),
        _ if request.line.ends_with("/4") => Response::new(200, json!({ "id": 4 })),
        _ => Response::new(404, "{}"),
    })
    .await;
    for (host, base) in HOSTS {
        let (create, update) = match host {
            Gitlab => (
                "merge_requests/7/notes",
                format!("PUT {base}/merge_requests/7/notes/4"),
            ),
            _ => (
                "issues/7/comments",
                format!("PATCH {base}/issues/comments/4"),
            ),
        };
        let api = api(&server, host);
        assert_eq!(
            api.write_comment(7, None, "<!-- own -->", "new").await,
            Ok(4)
        );
        let request = server.take_requests().pop().unwrap();
        assert_eq!(body(&request), json!({ "body": "<!-- own -->\nnew" }));
        assert_eq!(request.line, update);
        assert_eq!(
            api.write_comment(7, Some(5), "<!-- own -->", "new").await,
            Ok(9)
        );
        assert_eq!(
            server.take_requests().pop().unwrap().line,
            format!("POST {base}/{create}")
        );
    }
}
