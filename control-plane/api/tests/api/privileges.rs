//! A workload gets a privilege on its node only from a cluster administrator, whichever way the change comes in.

use optimus_common::Span;
use optimus_core::previews::{PreviewTarget, confine};
use optimus_core::privileges;
use optimus_test_support::until_some_within;
use serde_json::{Value, json};

use crate::leader::Cluster;
use crate::pipelines::git_host::GitHost;
use crate::pipelines::{REPOSITORY, RUNS};
use crate::previews::add_preview;
use crate::support::{DEADLINE, TestResponse, WEB, key, read_project_file};

const POLICY: &str = "/v1/projects/shop/security-policy";
const PROD: &str = "/v1/projects/shop/envs/prod";
const NOT_GRANTED: &str = "OPT-2530";
const PROCESS: &str = "run = 'serve'";
const ROOT: &str = "run = 'serve'\nuser = 'root'";

/// The settings of a service, and the privileges that they need.
const CASES: [(&str, &str); 15] = [
    (
        "run = 'serve'\nvolumes = ['data']\nbackup.to = '/mnt/disk'",
        "backup:/mnt/disk",
    ),
    (ROOT, "root"),
    ("run = 'serve'\nuser = 'postgres'", "user:postgres"),
    ("run = 'serve'\nsandbox = 'none'", "sandbox-none"),
    ("image = 'a:1'\nsandbox = 'none'", "sandbox-none"),
    ("image = 'a:1'\ncontainer.network = 'host'", "network:host"),
    (
        "image = 'a:1'\ncontainer.network = 'proxy'",
        "network:proxy",
    ),
    (
        "image = 'a:1'\ncontainer.mounts = ['/srv:/srv']",
        "mount:/srv",
    ),
    (
        "image = 'a:1'\ncontainer.mounts = ['/srv:/srv:ro']",
        "mount-ro:/srv",
    ),
    (
        "image = 'a:1'\ncontainer.mounts = ['/var/run/docker.sock:/docker.sock']",
        "mount:/run/docker.sock",
    ),
    (
        "image = 'a:1'\ncontainer.capabilities = ['SYS_ADMIN', 'CHOWN']",
        "capability:SYS_ADMIN",
    ),
    ("image = 'a:1'\ncontainer.privileged = true", "privileged"),
    (
        "image = 'a:1'\ncontainer.host_devices = ['/dev/fuse']",
        "device:/dev/fuse",
    ),
    ("image = 'a:1'\ncontainer.host_pid = true", "host-pid"),
    (
        "image = 'a:1'\ncontainer = { host_root = true, mounts = ['/:/host:ro'] }",
        "mount-ro:/ host-root",
    ),
];

/// A cluster with the keys of three users.
struct Team {
    cluster: Cluster,
    administrator: String,
    project_administrator: String,
    developer: String,
}

impl Team {
    async fn start() -> Self {
        let cluster = Cluster::start().await;
        let server = &cluster.server;
        let add = async |name: &str, role: &str, project: Option<&str>| {
            server.add_user(name, &[(role, project, None)]).await;
            server.create_api_key(name, json!({})).await
        };
        let administrator = add("ana", "admin", None).await;
        let project_administrator = add("ben", "admin", Some("shop")).await;
        let developer = add("eve", "developer", Some("shop")).await;
        Team {
            cluster,
            administrator,
            project_administrator,
            developer,
        }
    }

    async fn post(&self, user: &str, path: &str, body: Value) -> TestResponse {
        (self.cluster.server.send_as(user, "POST", path, &body)).await
    }

    async fn deploy(&self, user: &str, environment: &str, settings: &str) -> TestResponse {
        let request = json!(read_project_file(&file(settings), environment));
        self.post(user, "/v1/deploy", request).await
    }

    /// Deploys to `prod`, and waits for the rollout.
    async fn release(&self, user: &str, settings: &str) {
        accepted(&self.deploy(user, "prod", settings).await);
        self.cluster.settle().await;
    }

    async fn change_grant(
        &self,
        user: &str,
        verb: &str,
        environment: &str,
        privileges: &str,
    ) -> TestResponse {
        let privileges = Vec::from_iter(privileges.split(' '));
        let body = json!({"environment": environment, "workload": "web", "privileges": privileges});
        self.post(user, &format!("{POLICY}:{verb}"), body).await
    }

    /// Starts the pipeline, and returns the run once `is_over` holds for it.
    async fn push(&self, is_over: impl Fn(&Value) -> bool) -> Value {
        let server = &self.cluster.server;
        let number = accepted(&server.post(RUNS, &json!({})).await)["run"]["number"].clone();
        until_some_within(DEADLINE, "the pipeline", async || {
            self.cluster.settle().await;
            let run = server.get(&format!("{RUNS}/{number}")).await.json();
            is_over(&run).then_some(run)
        })
        .await
    }

    fn has_web(&self) -> bool {
        (self.cluster.server.store.state().workload(&key("web"))).is_some()
    }
}

fn file(settings: &str) -> String {
    format!("[service.web]\n{settings}\n")
}

#[track_caller]
fn accepted(response: &TestResponse) -> Value {
    assert_eq!(response.status, 200, "{}", response.json());
    response.json()
}

#[track_caller]
fn assert_needs(response: &TestResponse, workload: &str, privileges: &str) {
    let problem = response.assert_problem(403, NOT_GRANTED);
    let command = format!("`optimus policy grant shop/{workload} {privileges}`");
    assert!(
        problem["hint"].as_str().unwrap().ends_with(&command),
        "{problem}"
    );
    assert_eq!(
        problem["required_grants"][0]["privileges"],
        json!(Vec::from_iter(privileges.split(' ')))
    );
}

#[tokio::test]
async fn each_privilege_comes_only_from_an_administrator() {
    for (settings, needed) in CASES {
        let team = Team::start().await;
        let (administrator, developer) = (&team.administrator, &team.developer);

        for user in [developer, &team.project_administrator] {
            assert_needs(
                &team.deploy(user, "prod", settings).await,
                "prod/web",
                needed,
            );
            let granted = team.change_grant(user, "grant", "prod", needed).await;
            assert_eq!(granted.status, 403);
        }

        let host = GitHost::with_project_file(&file(settings)).await;
        let connection = json!({"url": host.url(), "role": "admin"});
        accepted(&team.post(administrator, REPOSITORY, connection).await);
        let run = team
            .push(|run| run["status"] == "failed" || team.has_web())
            .await;
        let command = format!("optimus policy grant shop/prod/web {needed}");
        assert!(
            run.to_string().contains(&command) && !team.has_web(),
            "{run}"
        );
        accepted(
            &team
                .change_grant(administrator, "grant", "prod", needed)
                .await,
        );
        let run = team
            .push(|run| run["status"] == "failed" || team.has_web())
            .await;
        assert!(team.has_web(), "{run}");

        // An administrator is not asked, and a developer keeps that grant, but only for that workload.
        assert_needs(
            &team.deploy(developer, "staging", settings).await,
            "staging/web",
            needed,
        );
        accepted(&team.deploy(administrator, "staging", settings).await);
        let edited = format!("{settings}\nenv.VERSION = '2'");
        accepted(&team.deploy(developer, "staging", &edited).await);

        let server = &team.cluster.server;
        add_preview(server, 7, server.store.env.clock.now() + Span::secs(3600));
        for user in [developer, administrator] {
            let response = team.deploy(user, "pr-7", settings).await;
            assert!(response.assert_problem(403, NOT_GRANTED)["required_grants"].is_null());
        }
        let granted = team
            .change_grant(administrator, "grant", "pr-7", needed)
            .await;
        assert_eq!(granted.status, 409);
        let mut pull_request = read_project_file(&file(settings), "prod").spec;
        let preview = PreviewTarget {
            project: "shop".parse().unwrap(),
            environment: "pr-7".parse().unwrap(),
            fork: false,
        };
        confine(&mut pull_request, &preview).unwrap();
        let mut confined = pull_request.workloads.values();
        assert!(
            confined.all(|spec| privileges::used_by(spec).is_empty()),
            "{needed}"
        );
        team.cluster.server.stop().await;
    }
}

#[tokio::test]
async fn no_way_in_restores_or_carries_over_a_privilege() {
    let team = Team::start().await;
    let (administrator, developer) = (&team.administrator, &team.developer);
    accepted(&team.deploy(administrator, "staging", ROOT).await);
    team.release(administrator, ROOT).await;
    accepted(
        &team
            .post(developer, &format!("{WEB}:restart"), json!({}))
            .await,
    );
    team.cluster.settle().await;
    team.release(administrator, PROCESS).await;

    let request = json!(read_project_file(&file(ROOT), "prod"));
    let settings = format!("{WEB}/settings");
    for (method, path, body) in [
        ("POST", "/v1/deploy", request.clone()),
        ("POST", "/v1/plan", request),
        ("PATCH", WEB, json!({"spec": {"user": "root"}})),
        ("POST", &settings, json!({"set": {"user": "root"}})),
        ("POST", &format!("{WEB}:rollback"), json!({"to": 1})),
        (
            "POST",
            &format!("{PROD}:promote"),
            json!({"from": "staging"}),
        ),
    ] {
        let server = &team.cluster.server;
        let before = server.store.state();
        let response = server.send_as(developer, method, path, &body).await;
        assert_needs(&response, "prod/web", "root");
        assert!(server.store.state().releases == before.releases, "{path}");
    }
}

#[tokio::test]
async fn harmless_changes_do_not_combine_into_a_privilege() {
    let team = Team::start().await;
    let developer = &team.developer;
    team.release(developer, PROCESS).await;
    team.release(developer, "image = 'a:1'\nuser = 'root'")
        .await;
    let rollback = json!({"to": 1, "code_only": true});
    let response = team
        .post(developer, &format!("{WEB}:rollback"), rollback)
        .await;
    assert_needs(&response, "prod/web", "root");
}

#[tokio::test]
async fn reading_the_time_zone_needs_no_grant() {
    let team = Team::start().await;
    let settings = "image = 'a:1'\ncontainer.mounts = ['/etc/localtime:/etc/localtime:ro', '/etc/timezone:/etc/timezone:ro']";
    accepted(&team.deploy(&team.developer, "prod", settings).await);
}

#[tokio::test]
async fn grant_is_kept_but_not_widened() {
    let team = Team::start().await;
    let mounting = |mount: &str| format!("image = 'a:1'\ncontainer.mounts = ['{mount}']");
    team.release(&team.administrator, &mounting("/srv/a:/a:ro"))
        .await;
    for (mount, needed) in [
        ("/srv/a:/a", "mount:/srv/a"),
        ("/etc/localtime:/a", "mount:/etc/localtime"),
        ("/srv:/a:ro", "mount-ro:/srv"),
        ("/srv/a/link:/a:ro", "mount-ro:/srv/a/link"),
    ] {
        let response = team.deploy(&team.developer, "prod", &mounting(mount)).await;
        assert_needs(&response, "prod/web", needed);
    }
    team.release(&team.developer, &mounting("/srv/a:/b:ro"))
        .await;

    // A developer can abort a rollout that would have dropped the grant.
    accepted(&team.deploy(&team.developer, "prod", "image = 'a:2'").await);
    accepted(
        &team
            .post(&team.developer, &format!("{WEB}:abort"), json!({}))
            .await,
    );
}

#[tokio::test]
async fn explicit_grant_is_listed_audited_and_revoked() {
    let team = Team::start().await;
    let (administrator, developer) = (&team.administrator, &team.developer);
    let unknown = team
        .change_grant(administrator, "grant", "prod", "all")
        .await;
    assert!(unknown.json().to_string().contains("is not a privilege"));
    let status = accepted(
        &team
            .change_grant(administrator, "grant", "prod", "root")
            .await,
    );
    assert_eq!(
        status["grants"],
        json!([{"project": "shop", "environment": "prod", "workload": "web", "privilege": "root", "in_use": false, "explicit": true}])
    );
    let audit = team
        .cluster
        .server
        .get("/v1/audit?after=0&page_size=1000")
        .await;
    assert!(audit.json().to_string().contains("root for shop/prod/web"));

    team.release(developer, ROOT).await;
    let status = accepted(
        &team
            .change_grant(administrator, "revoke", "prod", "root")
            .await,
    );
    assert_eq!(status["grants"][0]["in_use"], true);
    let again = team
        .change_grant(administrator, "revoke", "prod", "root")
        .await;
    assert_eq!(again.status, 409);
    team.release(developer, PROCESS).await;
    assert_needs(
        &team.deploy(developer, "prod", ROOT).await,
        "prod/web",
        "root",
    );

    // A policy outranks a grant, so its refusal does not suggest one.
    accepted(
        &team
            .cluster
            .server
            .put(POLICY, &json!({"forbid_root": true}))
            .await,
    );
    (team.deploy(developer, "prod", ROOT).await).assert_problem(403, "OPT-1103");
}

#[tokio::test]
async fn test_job_has_only_the_privileges_granted_in_ci() {
    let team = Team::start().await;
    let stages = "[pipeline]\nstages = [{ test = 'true' }]";
    let host = GitHost::with_project_file(&file(&format!("{ROOT}\n{stages}"))).await;
    accepted(
        &team
            .post(&team.administrator, REPOSITORY, json!({"url": host.url()}))
            .await,
    );
    team.release(&team.administrator, ROOT).await;
    let user_of_job = async |name: &str| {
        let job = optimus_common::WorkloadKey {
            environment: "ci".parse().unwrap(),
            ..key(name)
        };
        let store = &team.cluster.server.store;
        let run = (team
            .push(|run| run["status"] == "failed" || store.state().workload(&job).is_some()))
        .await;
        let state = store.state();
        let spec = state
            .target_spec_of(&job)
            .unwrap_or_else(|| panic!("{run}"));
        spec.user.clone()
    };
    assert_eq!(user_of_job("run-1-test").await, None);
    let run = team.cluster.server.get(&format!("{RUNS}/1")).await.json();
    assert!(
        run.to_string()
            .contains("optimus policy grant shop/ci/web root"),
        "{run}"
    );
    accepted(
        &team
            .change_grant(&team.administrator, "grant", "ci", "root")
            .await,
    );
    assert_eq!(user_of_job("run-2-test").await.as_deref(), Some("root"));
}
