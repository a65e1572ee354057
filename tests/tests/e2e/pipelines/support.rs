//! A cluster and a git host on one isolated network, and the application `shop` that the pipelines deploy.

use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use optimus_api_types::pipelines::{
    GitRef, PipelineRun, PipelineStage, PipelineStatus, StageStatus,
};
use optimus_tests::harness::{CliOutput, bin_dir, wait_for};
use serde_json::Value;

use super::git_host::GitHost;
use super::git_server::GitServer;
use super::gitea::Gitea;
use crate::ingress::support::{IngressCluster, NodeOptions};

const BASE_DOMAIN: &str = "apps.example.test";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A service that serves its `version` file, a random id of its build, and its variable `API_KEY`.
pub const SERVICE: &str = r#"project = "shop"
[service.web]
build = "mkdir public && cp version public/ && cat /proc/sys/kernel/random/uuid > public/build && sh gate build"
run = "exec sh serve"
port = "auto"
cpu = 0.05
memory = "16M..128M"
health = { http = "/version", interval = "200ms", timeout = "10s" }
stop = { grace = "1s" }
"#;
pub const TEST: &str = "[[pipeline.stages]]\ntest = \"sh unit-test\"\n";
pub const STAGING: &str = "[[pipeline.stages]]\ndeploy = \"staging\"\n";
pub const CHECK: &str = "[[pipeline.stages]]\ncheck = \"sh smoke-test\"\n";
pub const APPROVE: &str = "[[pipeline.stages]]\napprove = true\n";
pub const PROMOTE: &str = "[[pipeline.stages]]\npromote = \"prod\"\n";

const SERVE: &str = r#"set -e
sh gate "$OPTIMUS_ENVIRONMENT"
cp -r public "$TMPDIR/"
printf %s "${API_KEY-unset}" > "$TMPDIR/public/key"
printf %s "${OPTIMUS_COMMIT-unset}" > "$TMPDIR/public/commit"
exec busybox httpd -f -p "$PORT" -h "$TMPDIR/public"
"#;
/// Fails for the version `broken`. It reads the build's output.
const UNIT_TEST: &str = r#"set -e
sh gate test
echo "testing version $(cat public/version)"
test "$(cat public/version)" != broken
"#;
/// Fails for the version `unhealthy`. The network has no DNS, so the request goes to this node's ingress.
const SMOKE_TEST: &str = r#"set -e
sh gate check
: "${OPTIMUS_URL:?}"
until [ "$(curl -fsS --connect-to ::127.0.0.1: "$OPTIMUS_URL/version")" = "$(cat version)" ]; do sleep 0.2; done
test "$(cat version)" != unhealthy
"#;

/// If the test fails, dropping this prints every run as JSON, and then the logs of the servers and of Gitea.
pub struct Fixture<H: GitHost = Gitea> {
    pub ingress: IngressCluster,
    pub host: H,
    gates: tempfile::TempDir,
}

pub fn main_branch() -> GitRef {
    GitRef::Branch {
        name: "main".into(),
    }
}

#[track_caller]
pub fn stage<'a>(run: &'a PipelineRun, kind: &str) -> &'a PipelineStage {
    run.stages
        .iter()
        .find(|stage| stage.spec.kind.as_str() == kind)
        .unwrap_or_else(|| panic!("run {} has no {kind} stage", run.number))
}

/// Returns the kind and status of each stage, such as `source:succeeded build:running`.
pub fn progress(run: &PipelineRun) -> String {
    run.stages
        .iter()
        .map(|stage| format!("{}:{}", stage.spec.kind.as_str(), stage.status.as_str()))
        .collect::<Vec<_>>()
        .join(" ")
}

pub fn url_of(environment: &str) -> String {
    format!("http://web.{environment}.shop.{BASE_DOMAIN}")
}

/// Runs a command to completion with `input` on its standard input.
fn run_with_input(command: &mut Command, input: &str) -> CliOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // A command that exits without reading its input shows the cause in its output.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    CliOutput::from_output(child.wait_with_output().unwrap())
}

impl Fixture<Gitea> {
    pub fn start(servers: usize, nodes: usize) -> Self {
        Self::start_with_host(IngressCluster::start(servers, nodes), Gitea::start)
    }

    /// Connects the repository with the owner's token, and returns the response.
    pub fn connect(&self, args: &[&str]) -> Value {
        let mut command = Command::new(bin_dir().join("optimus"));
        command
            .env_clear()
            .env("XDG_CONFIG_HOME", config_dir(&self.ingress))
            .env("HOME", self.ingress.path("home"));
        command
            .args([
                "repo",
                "connect",
                &self.host.url(),
                "--token-stdin",
                "--json",
            ])
            .args(args);
        run_with_input(&mut command, &format!("{}\n", self.host.owner.token))
            .expect(0)
            .json()
    }

    /// Like [`connect`](Self::connect), and has the cluster register its webhook with Gitea.
    pub fn connect_with_webhook(&self, args: &[&str]) {
        let response =
            self.connect(&[&["--webhook-url", self.cluster_url().as_str()], args].concat());
        assert_eq!(
            response["repository"]["webhook_registered"], true,
            "{response}"
        );
    }
}

impl Fixture<GitServer> {
    /// Starts one server, one node and a plain git server.
    pub fn start_with_plain_git() -> Self {
        Self::start_with_host(IngressCluster::start(1, 1), |ip, _| GitServer::start(ip))
    }

    /// Like [`start_with_plain_git`](Self::start_with_plain_git), with a container engine on the node.
    pub fn start_with_engine() -> Self {
        let options = NodeOptions {
            engines: 1,
            ..NodeOptions::default()
        };
        Self::start_with_host(IngressCluster::start_with(1, 1, options), |ip, _| {
            GitServer::start(ip)
        })
    }
}

impl<H: GitHost> Fixture<H> {
    /// `start_host` gets the address to listen on and the cluster's CA certificate.
    pub fn start_with_host(
        ingress: IngressCluster,
        start_host: impl FnOnce(Ipv4Addr, &str) -> H,
    ) -> Self {
        ingress.cli_until_success(&["domains", "set", "--base-domain", BASE_DOMAIN]);
        let context: Value = serde_json::from_slice(
            &fs::read(config_dir(&ingress).join("optimus/contexts/server.json")).unwrap(),
        )
        .unwrap();
        let ca_pem = context["ca_pem"].as_str().unwrap();
        ingress.write("ca.pem", ca_pem);
        let host = start_host(ingress.network().client(), ca_pem);
        // Builds run as other users, and do not see the host's /tmp.
        let gates = tempfile::Builder::new()
            .prefix("optimus-test-")
            .tempdir_in("/run")
            .unwrap();
        fs::set_permissions(gates.path(), fs::Permissions::from_mode(0o755)).unwrap();
        Fixture {
            ingress,
            host,
            gates,
        }
    }

    /// Runs `optimus ARGS`, which must succeed.
    #[track_caller]
    pub fn cli(&self, args: &[&str]) -> CliOutput {
        self.ingress.cli(args).expect(0)
    }

    /// The URL of the first server's API.
    pub fn cluster_url(&self) -> String {
        format!("https://{}", self.ingress.cluster.api.address(0))
    }

    /// Sends a signed event as Gitea does, and returns the response's status and body.
    pub fn deliver(&self, secret: &str, event: &str, payload: &str) -> (u16, Value) {
        let digest = run_with_input(
            Command::new("openssl").args(["dgst", "-sha256", "-r", "-hmac", secret]),
            payload,
        )
        .expect(0)
        .stdout;
        let signature = format!("X-Gitea-Signature: {}", digest.split(' ').next().unwrap());
        let mut curl = Command::new("curl");
        curl.args([
            "--disable",
            "--silent",
            "--show-error",
            "--http1.1",
            "--noproxy",
            "*",
            "--max-time",
            "60",
        ]);
        curl.args([
            "--header",
            "Content-Type: application/json",
            "--header",
            &format!("X-Gitea-Event: {event}"),
            "--header",
            &signature,
        ]);
        curl.args([
            "--data-binary",
            "@-",
            "--write-out",
            "\n%{http_code}",
            "--cacert",
        ])
        .arg(self.ingress.path("ca.pem"));
        let output = run_with_input(
            curl.arg(format!("{}/v1/git-hooks/shop", self.cluster_url())),
            payload,
        )
        .expect(0);
        let (body, status) = output.stdout.rsplit_once('\n').unwrap();
        (
            status.parse().unwrap(),
            serde_json::from_str(body).unwrap_or_else(|_| body.into()),
        )
    }

    /// Commits the application with a project file made of `sections`, and returns the commit's hash.
    pub fn commit_app(&self, version: &str, sections: &[&str]) -> String {
        let file = sections.concat();
        let gates = self.gates.path().display();
        let gate = format!("while [ -e \"{gates}/$1-$(cat version)\" ]; do sleep 0.2; done\n");
        let scripts = [
            ("gate", gate.as_str()),
            ("serve", SERVE),
            ("unit-test", UNIT_TEST),
            ("smoke-test", SMOKE_TEST),
        ];
        self.host.commit(
            &format!("Release {version}"),
            &[
                &scripts[..],
                &[("optimus.toml", file.as_str()), ("version", version)],
            ]
            .concat(),
        )
    }

    /// Commits a change of the `version` file, and returns the commit's hash.
    pub fn commit_version(&self, version: &str) -> String {
        self.host
            .commit(&format!("Release {version}"), &[("version", version)])
    }

    /// Blocks one version of the application at `point`: in its `build`, `test` or `check`, or when it starts in the
    /// environment of that name.
    pub fn close_gate(&self, point: &str, version: &str) {
        fs::write(self.gates.path().join(format!("{point}-{version}")), "").unwrap();
    }

    pub fn open_gate(&self, point: &str, version: &str) {
        fs::remove_file(self.gates.path().join(format!("{point}-{version}"))).unwrap();
    }

    /// Returns the first successful response of any server.
    fn try_get(&self, path: &str) -> Result<Value, String> {
        let api = &self.ingress.cluster.api;
        let mut errors = Vec::new();
        for server in 0..api.server_count() {
            match self
                .ingress
                .runtime
                .block_on(api.get(server, path, REQUEST_TIMEOUT))
            {
                Ok(response) if response.is_success() => return Ok(response.body),
                Ok(response) => errors.push(format!("{} {}", response.status, response.body)),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        Err(format!("GET {path}: {}", errors.join("; ")))
    }

    /// Reads from the API, and repeats the request during an election.
    pub fn get(&self, path: &str) -> Value {
        wait_for(&format!("a response to GET {path}"), || {
            self.try_get(path).ok()
        })
    }

    /// Sends a request to the first server, which must accept it. The path is also its idempotency key.
    pub fn post(&self, path: &str, body: &Value) {
        let api = &self.ingress.cluster.api;
        let request = api.post(0, path, path, body, REQUEST_TIMEOUT);
        let response = self.ingress.runtime.block_on(request).unwrap();
        assert!(response.is_success(), "{}", response.body);
    }

    pub fn list(&self, path: &str) -> Vec<Value> {
        self.get(path)["items"].as_array().unwrap().clone()
    }

    /// Returns all runs, newest first.
    pub fn runs(&self) -> Vec<PipelineRun> {
        serde_json::from_value(self.get("/v1/pipeline-runs")["items"].take()).unwrap()
    }

    pub fn run(&self, number: u64) -> PipelineRun {
        serde_json::from_value(self.get(&format!("/v1/projects/shop/pipeline-runs/{number}")))
            .unwrap()
    }

    /// Waits until a ref has a run for `commit`, and returns the number of the first one.
    pub fn run_of(&self, git_ref: &GitRef, commit: &str) -> u64 {
        let is_match = |run: &PipelineRun| {
            run.git_ref == *git_ref && run.commit.as_ref().is_some_and(|info| info.sha == commit)
        };
        wait_for(&format!("a run of {git_ref} for commit {commit}"), || {
            self.runs().into_iter().rfind(is_match)
        })
        .number
    }

    /// Pushes the working copy's head, which is `commit`, to `main`, and returns the number of its run.
    pub fn push(&self, commit: &str) -> u64 {
        self.host.push("main");
        self.run_of(&main_branch(), commit)
    }

    /// Waits until `condition` holds for a run. Fails as soon as the run has ended without it.
    pub fn wait_for_run(
        &self,
        number: u64,
        what: &str,
        condition: impl Fn(&PipelineRun) -> bool,
    ) -> PipelineRun {
        wait_for(&format!("run {number}: {what}"), || {
            let run = self.run(number);
            if condition(&run) {
                return Some(run);
            }
            assert!(
                !run.status.is_final(),
                "run {number} ended; expected: {what}\n{}",
                serde_json::to_string_pretty(&run).unwrap()
            );
            None
        })
    }

    pub fn wait_for_status(&self, number: u64, status: PipelineStatus) -> PipelineRun {
        self.wait_for_run(
            number,
            &format!("the status is {}", status.as_str()),
            |run| run.status == status,
        )
    }

    /// Waits until a stage of this kind is running and has recorded its build, job or deployment.
    pub fn wait_for_work(&self, number: u64, kind: &str) -> PipelineRun {
        let has_work = |stage: &PipelineStage| match kind {
            "build" => !stage.builds.is_empty(),
            "test" | "check" => stage.jobs.iter().any(|job| job.run.is_some()),
            _ => !stage.releases.is_empty(),
        };
        self.wait_for_run(
            number,
            &format!("the {kind} stage has started its work"),
            |run| {
                run.stages.iter().any(|stage| {
                    stage.spec.kind.as_str() == kind
                        && stage.status == StageStatus::Running
                        && has_work(stage)
                })
            },
        )
    }

    /// Returns the deployments of `web` in an environment.
    pub fn deployments(&self, environment: &str) -> Vec<Value> {
        let is_match = |row: &Value| row["environment"] == environment && row["workload"] == "web";
        self.list("/v1/deployments")
            .into_iter()
            .filter(is_match)
            .collect()
    }

    /// Requests a path of the application through the first node's ingress, and returns the body of a successful response.
    pub fn fetch(&self, environment: &str, path: &str) -> Option<String> {
        let output = self
            .ingress
            .curl(0, &format!("{}{path}", url_of(environment)), &["--fail"]);
        (output.code == 0).then_some(output.stdout)
    }

    pub fn wait_for_version(&self, environment: &str, version: &str) {
        wait_for(&format!("{environment} to serve version {version}"), || {
            self.fetch(environment, "/version")
                .filter(|body| body == version)
        });
    }
}

/// The directory that holds the first server's CLI context.
fn config_dir(ingress: &IngressCluster) -> PathBuf {
    ingress.cluster.servers[0].data().with_file_name("config")
}

impl<H: GitHost> Drop for Fixture<H> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for path in [
            "/v1/repositories",
            "/v1/pipeline-runs",
            "/v1/previews",
            "/v1/builds",
        ] {
            eprintln!("---- GET {path}");
            match self.try_get(path) {
                Ok(page) => page["items"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .for_each(|item| eprintln!("{item}")),
                Err(error) => eprintln!("{error}"),
            }
        }
    }
}
