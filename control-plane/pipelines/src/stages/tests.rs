//! The stages, run against the real state machine and a fake of the API.

#![allow(clippy::unwrap_used)]

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use optimus_api_types::environments::PromoteRequest;
use optimus_api_types::pipelines::{
    CommitInfo, GitHostKind, GitRef, PipelineStatus, PipelineTrigger, PreviewSettings,
    RepositorySettings,
};
use optimus_api_types::v1::{
    Artifact, DeployRequest, DeployResponse, DeploymentActionRequest, NeedView, NeedsResponse,
    ReadFileRequest, ReadFileResponse, SecretRequest,
};
use optimus_common::artifact::Digest;
use optimus_common::reason::{NeedFix, UnmetNeed};
use optimus_common::secret::SecretValue;
use optimus_common::spec::{ParseContext, parse_toml, read_pipeline};
use optimus_common::{ClusterId, DeploymentId, Name, WorkloadKey};
use optimus_control_plane::artifacts::{ArtifactFiles, Artifacts};
use optimus_control_plane::git::Git;
use optimus_control_plane::identity::SecretBox;
use optimus_control_plane::identity::root_key::RootKeyError;
use optimus_control_plane::store::Store;
use optimus_core::state::command::DeployItem;
use optimus_core::state::{
    self, ApplyResult, Command, LEVEL, NewPipelineRun, PipelineChange, PipelineRun, SecretKey,
    SecretVersion, ServerFacts, StageStep, State, VolumeKey, WrappedDataKey, idempotent_request_id,
};
use optimus_host::env::HostEnv;
use parking_lot::Mutex;

use super::Stage;
use crate::memory_store::memory_store;
use crate::{Call, CallError, Caller, PipelineApi, PipelineDeps};

const SOURCE: Digest = Digest([7; 32]);
const DEPLOY: &str = "{ deploy = \"dev\" }";

/// Records the calls that change something. Only a deploy has an effect on the state.
struct FakeApi {
    store: Store,
    calls: Mutex<Vec<String>>,
    /// The error of the next recorded call.
    error: Mutex<Option<CallError>>,
    unmet: Mutex<Vec<NeedView>>,
}

impl FakeApi {
    fn record<T: Send + 'static>(&self, call: String, response: T) -> Call<T> {
        self.calls.lock().push(call);
        let error = self.error.lock().take();
        Box::pin(ready(error.map_or(Ok(response), Err)))
    }
}

impl PipelineApi for FakeApi {
    fn read_project_file(&self, _: Caller, request: &ReadFileRequest) -> Call<ReadFileResponse> {
        let context = ParseContext {
            default_project: Some(name("shop")),
            base_dir: "/shop".into(),
            environment: None,
        };
        let mut spec = parse_toml(
            "optimus.toml",
            "[service.web]\nrun = \"sleep 60\"\n",
            &context,
        )
        .unwrap()
        .spec;
        spec.environment = request.environment.clone();
        let request = serde_json::from_value(serde_json::to_value(spec).unwrap()).unwrap();
        Box::pin(ready(Ok(ReadFileResponse {
            request,
            warnings: vec![],
            source: None,
            found: None,
            secrets: vec![],
            first_deploy: vec![],
            missing_variables: vec![],
        })))
    }

    fn check_needs(&self, _: Caller, _: &DeployRequest) -> Call<NeedsResponse> {
        let unmet = self.unmet.lock().clone();
        Box::pin(ready(Ok(NeedsResponse { unmet })))
    }

    /// A retryable error is returned after the commit, like a lost response.
    fn deploy(&self, caller: Caller, request: &DeployRequest) -> Call<DeployResponse> {
        let store = self.store.clone();
        let id = idempotent_request_id("pipeline:shop", &caller.idempotency_key.unwrap());
        let (workload, spec) = request.spec.workloads.iter().next().unwrap();
        let item = DeployItem {
            key: WorkloadKey {
                project: caller.project,
                environment: request.spec.environment.clone(),
                workload: workload.clone(),
            },
            spec: Arc::new(spec.clone()),
            source: None,
            file: request.file.as_deref().map(Arc::from),
            deployment: DeploymentId(store.env.new_id()),
            provenance: Default::default(),
        };
        let response = self.record(format!("deploy {}", item.key), DeployResponse::default());
        Box::pin(async move {
            let response = response.await;
            if response.as_ref().err().is_none_or(|error| error.retryable) {
                store
                    .propose_idempotent(id, vec![], Command::Deploy { items: vec![item] })
                    .await
                    .unwrap();
            }
            response
        })
    }

    fn upload_artifact_part(
        &self,
        _: Caller,
        _: Digest,
        _: usize,
        _: usize,
        _: Bytes,
    ) -> Call<Artifact> {
        unreachable!("the tests start after the source stage")
    }

    fn promote(&self, _: Caller, to: &Name, _: &PromoteRequest) -> Call<Vec<String>> {
        self.record(format!("promote {to}"), vec![])
    }

    fn abort_deployment(
        &self,
        _: Caller,
        workload: &WorkloadKey,
        _: &DeploymentActionRequest,
    ) -> Call<()> {
        self.record(format!("abort {workload}"), ())
    }

    fn roll_back(
        &self,
        _: Caller,
        workload: &WorkloadKey,
        _: &DeploymentActionRequest,
    ) -> Call<()> {
        self.record(format!("roll back {workload}"), ())
    }

    fn run_job(&self, _: Caller, workload: &WorkloadKey) -> Call<u64> {
        self.record(format!("run {workload}"), 1)
    }

    fn stop_workload(&self, _: Caller, workload: &WorkloadKey) -> Call<()> {
        self.record(format!("stop {workload}"), ())
    }

    fn remove_workload(&self, _: Caller, workload: &WorkloadKey) -> Call<()> {
        self.record(format!("remove {workload}"), ())
    }

    fn remove_volume(&self, _: Caller, volume: &VolumeKey, _: bool) -> Call<()> {
        self.record(format!("remove volume {volume}"), ())
    }

    fn set_secret(&self, _: Caller, _: &Name, name: &str, _: &SecretRequest) -> Call<()> {
        self.record(format!("set secret {name}"), ())
    }
}

struct NoSecrets;

impl SecretBox for NoSecrets {
    fn sign_site_token(&self, claims: &optimus_common::gate::SiteClaims) -> String {
        claims.encode(|_| vec![0])
    }
    fn seal(
        &self,
        _: &State,
        _: &SecretKey,
        _: &SecretValue,
    ) -> Result<(Vec<u8>, WrappedDataKey), RootKeyError> {
        unreachable!()
    }

    fn open(
        &self,
        _: &State,
        _: &SecretKey,
        _: &SecretVersion,
    ) -> Result<SecretValue, RootKeyError> {
        unreachable!()
    }

    fn keyed_digest(&self, _: &[u8]) -> Vec<u8> {
        unreachable!()
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn pipeline(change: PipelineChange) -> Command {
    Command::Pipeline {
        project: name("shop"),
        change,
    }
}

/// Returns the commands that create a cluster in which run 1 has fetched its source and has begun `stage`.
fn setup_commands(id: ClusterId, stage: &str) -> Vec<Command> {
    let server = ServerFacts {
        name: "s".into(),
        address: "h:1".into(),
        api: "h:2".into(),
        version: "1".into(),
        level: LEVEL,
    };
    let settings = RepositorySettings {
        url: "https://git.example.com/acme/shop.git".into(),
        host: GitHostKind::Gitea,
        api_url: None,
        directory: None,
        default_branch: "main".into(),
        environment: name("prod"),
        poll_interval: None,
        role: name("developer"),
        environments: vec![],
        previews: PreviewSettings::default(),
        cluster_url: None,
        allowed_refs: Default::default(),
        untrusted_authors: vec![],
    };
    let git_ref = GitRef::Branch {
        name: "main".into(),
    };
    let run = NewPipelineRun {
        git_ref,
        sha: None,
        pull_request: None,
        reopened: false,
        trigger: PipelineTrigger::Manual,
        by: None,
    };
    let commit = CommitInfo {
        sha: "a".repeat(40),
        author: "Ana".into(),
        message: "Add search".into(),
        working_tree: None,
    };
    let stages = read_pipeline(&format!("[pipeline]\nstages = [{stage}]"))
        .unwrap()
        .stages;
    let step = |stage, step| {
        pipeline(PipelineChange::Stage {
            run: 1,
            attempt: 1,
            stage,
            step,
        })
    };
    vec![
        Command::CreateCluster {
            id,
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        },
        Command::AdmitServer {
            token: None,
            server,
            key_fingerprint: vec![9],
        },
        Command::RaiseVersion { to: LEVEL },
        pipeline(PipelineChange::Connect {
            settings,
            credentials: Default::default(),
            data_key: None,
            hook_id: None,
            by: "user:ana".into(),
        }),
        pipeline(PipelineChange::Start(run)),
        step(0, StageStep::Begin),
        step(
            0,
            StageStep::Fetched {
                commit,
                source: SOURCE,
                stages,
            },
        ),
        step(1, StageStep::Begin),
    ]
}

struct Fixture {
    api: Arc<FakeApi>,
    deps: PipelineDeps,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn at(stage: &str) -> Self {
        let store = memory_store(HostEnv::new());
        for command in setup_commands(ClusterId(store.env.new_id()), stage) {
            let result = store.propose(command).await.unwrap();
            assert!(!matches!(result, ApplyResult::Refused(_)), "{result:?}");
        }
        let dir = tempfile::tempdir().unwrap();
        let artifacts = Artifacts::new(ArtifactFiles::open(dir.path()).unwrap(), store.clone());
        let api = Arc::new(FakeApi {
            store: store.clone(),
            calls: Mutex::default(),
            error: Mutex::default(),
            unmet: Mutex::default(),
        });
        let deps = PipelineDeps {
            api: api.clone(),
            store,
            telemetry: Default::default(),
            secrets: Arc::new(NoSecrets),
            artifacts,
            allow_loopback: false,
            sources: None,
        };
        Fixture {
            api,
            deps,
            _dir: dir,
        }
    }

    /// Takes one step, on a snapshot in which the run's source is stored.
    async fn step(&self) -> Result<(), String> {
        let mut stage = Stage::current(&self.deps, &name("shop"), 1).unwrap();
        let now = stage.now();
        let source = state::Artifact {
            size: optimus_common::Bytes(1),
            holders: [1].into(),
            created_at: now,
            used_at: now,
            provenance: None,
        };
        Arc::make_mut(&mut stage.state)
            .artifacts
            .insert(SOURCE, Arc::new(source));
        Box::pin(super::work(&stage, &Git::new(false), 0)).await
    }

    fn fail_next_call(&self, status: http::StatusCode, message: &str) {
        *self.api.error.lock() = Some(CallError {
            status,
            message: message.into(),
            retryable: status.is_server_error(),
            hazards: vec![],
        });
    }

    fn run(&self) -> Arc<PipelineRun> {
        self.deps
            .store
            .state()
            .pipeline_run(&name("shop"), 1)
            .unwrap()
            .clone()
    }

    fn calls(&self) -> Vec<String> {
        self.api.calls.lock().clone()
    }
}

#[tokio::test]
async fn deploy_with_a_lost_response_is_not_repeated() {
    let fixture = Fixture::at(DEPLOY).await;
    fixture.fail_next_call(http::StatusCode::GATEWAY_TIMEOUT, "timed out");
    assert_eq!(fixture.step().await.unwrap_err(), "timed out");
    fixture.step().await.unwrap();
    assert_eq!(fixture.calls(), ["deploy shop/dev/web"]);
    assert_eq!(fixture.run().stages[1].releases[0].release, 1);
}

#[tokio::test]
async fn unmet_need_fails_the_run_before_the_deploy_only_if_it_blocks() {
    let need = UnmetNeed {
        subject: "web".into(),
        need: "ffmpeg".into(),
        cause: "host-1 does not have it".into(),
        fix: NeedFix::UseDockerfile,
    };
    for blocks in [true, false] {
        let fixture = Fixture::at(DEPLOY).await;
        *fixture.api.unmet.lock() = vec![NeedView::new(need.clone(), blocks)];
        fixture.step().await.unwrap();
        let run = fixture.run();
        assert_eq!(run.status == PipelineStatus::Failed, blocks);
        assert_eq!(fixture.calls().is_empty(), blocks);
        assert!(format!("{:?}", run.stages[1]).contains(&need.to_string()));
    }
}

#[tokio::test]
async fn refused_deploy_fails_the_run_with_its_reason() {
    let fixture = Fixture::at(DEPLOY).await;
    fixture.fail_next_call(http::StatusCode::FORBIDDEN, "permission denied");
    fixture.step().await.unwrap();
    assert_eq!(fixture.run().status, PipelineStatus::Failed);
    assert_eq!(fixture.run().reason.as_deref(), Some("permission denied"));
}

#[tokio::test]
async fn cancelled_run_aborts_its_deployment() {
    let fixture = Fixture::at(DEPLOY).await;
    fixture.step().await.unwrap();
    fixture
        .deps
        .store
        .propose(pipeline(PipelineChange::Cancel {
            run: 1,
            by: "user:ana".into(),
            reason: None,
        }))
        .await
        .unwrap();
    fixture.step().await.unwrap();
    assert_eq!(
        fixture.calls(),
        ["deploy shop/dev/web", "abort shop/dev/web"]
    );
    assert!(!fixture.run().is_live());
}

#[tokio::test]
async fn test_stage_creates_and_runs_a_job_in_the_ci_environment() {
    let fixture = Fixture::at("{ test = \"make test\" }").await;
    fixture.step().await.unwrap();
    fixture.step().await.unwrap();
    assert_eq!(
        fixture.calls(),
        ["deploy shop/ci/run-1-test", "run shop/ci/run-1-test"]
    );
    assert_eq!(fixture.run().stages[1].jobs[0].run, Some(1));
}
