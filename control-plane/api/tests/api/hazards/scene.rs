//! Sets up a hazard in `shop/prod`, and requests a change there by one of the ways in.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::AllocId;
use optimus_common::model::hazard::HazardName::{self, *};
use optimus_common::model::rehearsal::Compatibility;
use optimus_test_support::until_some_within;
use serde_json::{Value, json};

use crate::leader::Cluster;
use crate::pipelines::git_host::GitHost;
use crate::pipelines::{REPOSITORY, RUNS};
use crate::support::{DEADLINE, TestResponse, WEB, key, read_project_file};

pub const PROD: &str = "/v1/projects/shop/envs/prod";
/// The code of the problem with which a change is held.
const HELD: &str = "OPT-2526";

/// A request that replaces the replica of `web`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Way {
    Deploy,
    /// A deploy whose file has another workload in place of `web`.
    Rename,
    SavedPlan,
    Patch,
    Settings,
    Restart,
    StackRestart,
    StackUpdate,
    Rollback,
    Retry,
    Promotion,
    Secret,
    SharedVariables,
    PipelineDeploy,
    PipelinePromotion,
}

/// A cluster on which `web` runs in `prod`, and on which a change by `way` raises `hazard`.
pub struct Scene {
    pub cluster: Cluster,
    hazard: HazardName,
    way: Way,
    _host: Option<GitHost>,
}

/// The parts of `prod` that a held change must not touch.
#[derive(Debug, PartialEq)]
pub struct Production {
    /// The release of each running replica.
    pub replicas: BTreeMap<AllocId, u64>,
    target_release: u64,
    /// The number of versions of each secret.
    pub secrets: BTreeMap<String, usize>,
    rules: String,
}

/// Returns whether a gate finds the hazard, after the request has been answered.
pub fn is_found_by_gate(hazard: HazardName) -> bool {
    matches!(hazard, NoBackup | DataChange | BreakingSchema)
}

impl Way {
    pub fn is_pipeline(self) -> bool {
        matches!(self, Way::PipelineDeploy | Way::PipelinePromotion)
    }
}

impl Scene {
    pub async fn new(hazard: HazardName, way: Way) -> Self {
        let mut scene = Scene {
            cluster: Cluster::start().await,
            hazard,
            way,
            _host: None,
        };
        scene.deploy_first_releases().await;
        scene.cause_hazard().await;
        if way == Way::Retry {
            scene.end_a_deploy().await;
        }
        if way.is_pipeline() {
            let host = GitHost::with_project_file(&scene.file(2)).await;
            scene.post(REPOSITORY, &json!({"url": host.url()})).await;
            scene._host = Some(host);
        }
        scene
    }

    async fn deploy_first_releases(&self) {
        let server = &self.cluster.server;
        *server.agents.image_id.lock() = (self.way == Way::StackUpdate).then_some("sha256:01");
        let mut first = self.deploy_request(1, "prod");
        if self.hazard == OlderCode {
            first["commit"] =
                json!({"sha": "a".repeat(40), "author": "ben", "message": "Fix the cart"});
        }
        self.post("/v1/deploy?newest=true", &first).await;
        self.cluster.settle().await;
        let environment = match self.way {
            Way::Rollback => "prod",
            Way::Promotion | Way::PipelinePromotion => "staging",
            _ => return,
        };
        self.post("/v1/deploy", &self.deploy_request(2, environment))
            .await;
        self.cluster.settle().await;
    }

    async fn cause_hazard(&mut self) {
        let (replica, _) = self
            .production()
            .replicas
            .pop_first()
            .expect("web must be running");
        let cluster = &mut self.cluster;
        match self.hazard {
            LostFiles => cluster.write_files(replica).await,
            NoBackup => cluster.backups_fail = true,
            Downtime => cluster.fill_memory().await,
            DataChange => cluster.rehearsal.dropped = vec!["users.about".into()],
            BreakingSchema => {
                let failed = vec!["/orders".into()];
                cluster.rehearsal.compatibility = Compatibility::Breaks { paths: 1, failed };
            }
            // These are in the request.
            ReplacedSecret | OlderCode => {}
        }
        if let Some(id) = &mut *cluster.server.agents.image_id.lock() {
            *id = "sha256:02";
        }
        cluster.settle().await;
    }

    /// Leaves a deployment to retry: one that a gate has ended, or else one that was aborted.
    async fn end_a_deploy(&self) {
        let mut request = self.deploy_request(2, "prod");
        request["accept"] = json!([LostFiles, Downtime]);
        self.post("/v1/deploy", &request).await;
        if !is_found_by_gate(self.hazard) {
            self.post(&format!("{WEB}:abort"), &json!({})).await;
        }
        self.cluster.settle().await;
    }

    fn file(&self, version: u32) -> String {
        let name = if self.way == Way::Rename && version > 1 {
            "site"
        } else {
            "web"
        };
        let extra = match self.hazard {
            NoBackup => "volumes = ['data at /data']",
            DataChange | BreakingSchema => "release_command = { run = 'migrate', rehearse = true }",
            _ => "",
        };
        let stages = match self.way {
            Way::PipelinePromotion => {
                "[pipeline]\nstages = [{ deploy = 'staging' }, { promote = 'prod' }]"
            }
            _ => "",
        };
        format!(
            "[service.{name}]\nimage = 'shop:{version}'\nport = 'auto'\nsecrets = ['TOKEN']\n{extra}\n{stages}\n"
        )
    }

    pub fn deploy_request(&self, version: u32, environment: &str) -> Value {
        let mut request = json!(read_project_file(&self.file(version), environment));
        request["file"] = json!("shop:optimus.toml");
        request["secrets"] = json!({"TOKEN": "production's"});
        request
    }

    /// Returns the method, the path and the body of the change.
    async fn change(&self) -> (&'static str, String, Value) {
        let history = json!(["b".repeat(40)]);
        let mut deploy = self.deploy_request(2, "prod");
        deploy["history"] = history.clone();
        // A deploy is committed with its secrets before its gates run.
        if !is_found_by_gate(self.hazard) {
            deploy["secrets"]["ADDED"] = json!("new");
        }
        if self.hazard == ReplacedSecret {
            deploy["secrets"]["TOKEN"] = json!("a laptop's");
        }
        let post = |path: String, body: Value| ("POST", path, body);
        match self.way {
            Way::Deploy | Way::Rename => post("/v1/deploy".into(), deploy),
            Way::SavedPlan => {
                deploy["if_plan"] = self.post("/v1/plan", &deploy).await["digest"].clone();
                post("/v1/deploy".into(), deploy)
            }
            Way::Patch => (
                "PATCH",
                WEB.into(),
                json!({"spec": deploy["workloads"]["web"]}),
            ),
            Way::Settings => post(
                format!("{WEB}/settings"),
                json!({"set": {"image": "shop:2"}}),
            ),
            Way::Restart => post(format!("{WEB}:restart"), json!({})),
            Way::StackRestart => post(format!("{PROD}/stack:restart"), json!({})),
            Way::StackUpdate => post(format!("{PROD}/stack:update"), json!({})),
            Way::Rollback => post(format!("{WEB}:rollback"), json!({})),
            Way::Retry => post(format!("{WEB}:retry"), json!({})),
            Way::Promotion => post(
                format!("{PROD}:promote"),
                json!({"from": "staging", "history": history}),
            ),
            Way::Secret => (
                "PUT",
                format!("{PROD}/secrets/TOKEN"),
                json!({"value": "rotated", "restart": true}),
            ),
            Way::SharedVariables => post(
                format!("{PROD}/variables"),
                json!({"set": {"MODE": "fast"}}),
            ),
            Way::PipelineDeploy | Way::PipelinePromotion => post(RUNS.into(), json!({})),
        }
    }

    /// Returns the hazards that a dry run lists. A pipeline has no dry run.
    pub async fn dry_run(&self) -> Option<Vec<HazardName>> {
        let (method, path, body) = self.change().await;
        let dry_run = format!("{path}?dry_run=true");
        let (path, pointer) = match self.way {
            Way::PipelineDeploy | Way::PipelinePromotion => return None,
            Way::SavedPlan => ("/v1/plan", ""),
            Way::Settings | Way::Promotion => (&*dry_run, "/plan"),
            _ => (&*dry_run, ""),
        };
        let response = self.cluster.server.request(method, path).json(&body).send();
        let response = TestResponse::read(response.await.unwrap()).await;
        let expected = if self.way == Way::Patch { 409 } else { 200 };
        assert_eq!(response.status, expected, "{}", response.json());
        Some(names(response.json().pointer(pointer).unwrap()))
    }

    /// Requests the change, or accepts the hazards of the run that has requested it. Returns the hazards that then hold it.
    pub async fn request(&self, accept: &[HazardName]) -> Vec<HazardName> {
        let server = &self.cluster.server;
        let (method, mut path, mut body) = self.change().await;
        if !accept.is_empty() {
            body["accept"] = json!(accept);
            if self.way.is_pipeline() {
                path.push_str("/1:accept");
            }
        }
        let before = server.store.state();
        let response = server.request(method, &path).json(&body).send().await;
        let response = TestResponse::read(response.unwrap()).await;
        if self.way.is_pipeline() {
            let run = self.follow_run().await;
            let stage = run["stages"].as_array().unwrap().last().unwrap();
            let expected = if names(stage).is_empty() {
                "succeeded"
            } else {
                "waiting"
            };
            assert_eq!(run["status"], expected, "{run}");
            return names(stage);
        }
        if response.status != 200 {
            let after = server.store.state();
            assert!(after.releases == before.releases && after.deployments == before.deployments);
            return names(&response.assert_problem(409, HELD));
        }
        self.cluster.settle().await;
        let after = server.store.state();
        let id = (after.deployments.keys()).find(|id| !before.deployments.contains_key(*id));
        let id = id.expect("the request must create a deployment");
        let deployment = server
            .get(&format!("/v1/deployments/{}", id.0))
            .await
            .json();
        let hazards = names(&deployment);
        let expected = if hazards.is_empty() { "done" } else { "failed" };
        assert_eq!(deployment["phase"], expected, "{deployment}");
        hazards
    }

    /// Returns the pipeline run once it has ended, or waits for a user.
    pub async fn follow_run(&self) -> Value {
        until_some_within(DEADLINE, "the run to end or wait", async || {
            self.cluster.settle().await;
            let run = self.cluster.server.get(&format!("{RUNS}/1")).await.json();
            (!matches!(run["status"].as_str(), Some("queued" | "running"))).then_some(run)
        })
        .await
    }

    pub fn production(&self) -> Production {
        let state = self.cluster.server.store.state();
        let web = key("web");
        let replicas = (state.allocs.values())
            .filter(|alloc| alloc.key.environment == web.environment && alloc.is_ready());
        let secrets =
            (state.secrets.iter()).filter(|(key, _)| key.scope.environment == web.environment);
        Production {
            replicas: replicas.map(|alloc| (alloc.id, alloc.release)).collect(),
            target_release: state.workload(&web).unwrap().release,
            secrets: secrets
                .map(|(key, row)| (key.name.clone(), row.versions.len()))
                .collect(),
            rules: format!("{:?}", state.rules_of(&web)),
        }
    }

    /// Returns the users who have accepted the hazard, according to the audit log.
    pub async fn accepted_by(&self) -> BTreeSet<String> {
        let log = self
            .cluster
            .server
            .get("/v1/audit?after=0&page_size=1000")
            .await
            .json();
        let text = format!("accepting {}", self.hazard);
        let records = log["items"].as_array().unwrap().iter();
        records
            .filter(|row| {
                row["result"] == "done" && row["object"].as_str().unwrap().contains(&text)
            })
            .map(|row| row["who"].as_str().unwrap().to_owned())
            .collect()
    }

    pub async fn post(&self, path: &str, body: &Value) -> Value {
        let response = self.cluster.server.post(path, body).await;
        assert_eq!(response.status, 200, "{path}: {}", response.json());
        response.json()
    }
}

/// Returns the names in the `hazards` of a problem, a plan, a deployment or a stage.
pub fn names(object: &Value) -> Vec<HazardName> {
    let hazards = object["hazards"].as_array().into_iter().flatten();
    hazards
        .map(|hazard| hazard["name"].as_str().unwrap().parse().unwrap())
        .collect()
}
