//! Samples of the pipeline commands for the golden files.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_api_types::pipelines::{
    CommitInfo, GitHostKind, GitRef, PipelineTrigger, PreviewSettings, PullRequestInfo,
    RepositorySettings, StageBuild, StageJob, StageKind, StageRelease, StageSpec,
};
use optimus_api_types::v1::{Hazard, HazardName, QuotaLimits};
use optimus_common::artifact::Digest;
use optimus_common::{BuildId, DeploymentId, Name, Span, Timestamp, WorkloadKey};
use optimus_core::state::{
    Command, GitHostChange, NewPipelineRun, PipelineChange, RepositoryCredentials, SecretVersion,
    StageRecord, StageStep, WrappedDataKey,
};
use uuid::Uuid;

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn commit() -> CommitInfo {
    CommitInfo {
        sha: "a".repeat(40),
        author: "Ana".into(),
        message: "Add search".into(),
        working_tree: None,
    }
}

fn connect() -> PipelineChange {
    let sealed = Some(Arc::new(SecretVersion {
        number: 1,
        sealed: vec![1, 2],
        created_at: Timestamp(5),
    }));
    let quota = QuotaLimits {
        copies: Some(4),
        ..QuotaLimits::default()
    };
    PipelineChange::Connect {
        settings: RepositorySettings {
            url: "https://git.example.com/acme/shop.git".into(),
            host: GitHostKind::Gitea,
            api_url: Some("https://git.example.com/api/v1".into()),
            directory: Some("api".into()),
            default_branch: "main".into(),
            environment: name("prod"),
            poll_interval: Some(Span::secs(60)),
            role: name("developer"),
            environments: vec![name("prod")],
            previews: PreviewSettings {
                enabled: true,
                expiry: Span::secs(3600),
                max: 3,
                require_login: None,
                inherit: None,
                comment: None,
                scale_to_zero: None,
                quota,
            },
            cluster_url: Some("https://optimus.example.com".into()),
            allowed_refs: Default::default(),
            untrusted_authors: vec![],
        },
        credentials: RepositoryCredentials {
            token: sealed.clone(),
            deploy_key: sealed.clone(),
            public_key: Some("ssh-ed25519 AAAA".into()),
            webhook_secret: sealed,
            known_hosts: Some("git.example.com ssh-ed25519 BBBB".into()),
        },
        data_key: Some(WrappedDataKey {
            id: vec![3],
            key_sealed: vec![4],
            root_key: vec![],
        }),
        hook_id: Some(9),
        by: "user ana".into(),
    }
}

fn connect_with_preview_options() -> PipelineChange {
    let mut change = connect();
    if let PipelineChange::Connect { settings, .. } = &mut change {
        settings.previews.inherit = Some(true);
        settings.previews.comment = Some(false);
        settings.previews.scale_to_zero = Some(true);
    }
    change
}

fn git_host_commands() -> [(&'static str, Command); 3] {
    let set = GitHostChange::Set {
        url: "https://git.example.com".into(),
        kind: GitHostKind::Gitea,
        api_url: "https://git.example.com/api/v1".into(),
        sealed: vec![1, 2],
        data_key: WrappedDataKey {
            id: vec![3],
            key_sealed: vec![4],
            root_key: vec![],
        },
    };
    let grant = GitHostChange::Grant {
        project: name("shop"),
        repositories: vec!["acme/*".into()],
    };
    [
        ("git_host_set", set),
        ("git_host_grant", grant),
        ("git_host_remove", GitHostChange::Remove),
    ]
    .map(|(sample, change)| {
        (
            sample,
            Command::GitHost {
                name: name("gitea"),
                change,
            },
        )
    })
}

fn record() -> StageRecord {
    let artifact = Some(Digest([7; 32]));
    let deployment = Some(DeploymentId(Uuid::from_u128(2)));
    StageRecord {
        notes: vec!["deploying".into()],
        builds: vec![StageBuild {
            workload: name("web"),
            id: BuildId(Uuid::from_u128(1)),
            artifact,
        }],
        jobs: vec![StageJob {
            key: WorkloadKey {
                project: name("shop"),
                environment: name("ci"),
                workload: name("test"),
            },
            run: Some(1),
        }],
        releases: vec![StageRelease {
            workload: name("web"),
            release: 2,
            previous: Some(1),
            deployment,
            artifact,
        }],
        url: Some("https://shop.example.com".into()),
        checkpoints: BTreeMap::from([("rollback".into(), "started".into())]),
        commit: Some(commit()),
    }
}

pub fn commands() -> impl Iterator<Item = (&'static str, Command)> {
    let stage = |step| PipelineChange::Stage {
        run: 7,
        attempt: 2,
        stage: 1,
        step,
    };
    let run = 7;
    let number = 5;
    let by = || "user ana".to_owned();
    let check = StageSpec {
        name: "smoke".into(),
        kind: StageKind::Check,
        environment: Some(name("prod")),
        command: Some("true".into()),
        workload: Some(name("web")),
        timeout: Span::secs(90),
    };
    let start = NewPipelineRun {
        git_ref: GitRef::PullRequest { number },
        sha: Some(commit().sha),
        pull_request: Some(PullRequestInfo {
            number,
            title: "Add search".into(),
            author: "bo".into(),
            branch: "search".into(),
            fork: true,
        }),
        reopened: true,
        trigger: PipelineTrigger::Webhook,
        by: None,
    };
    let changes = [
        ("pipeline_connect", connect()),
        ("pipeline_disconnect", PipelineChange::Disconnect),
        (
            "pipeline_hook_registered",
            PipelineChange::HookRegistered { hook_id: 9 },
        ),
        (
            "pipeline_pin_host_keys",
            PipelineChange::PinHostKeys {
                revision: 3,
                known_hosts: "host key".into(),
            },
        ),
        (
            "pipeline_polled",
            PipelineChange::Polled {
                revision: 3,
                heads: BTreeMap::from([("refs/heads/main".into(), commit().sha)]),
            },
        ),
        (
            "pipeline_poll_failed",
            PipelineChange::PollFailed {
                revision: 3,
                error: "connection refused".into(),
            },
        ),
        ("pipeline_start", PipelineChange::Start(start)),
        ("pipeline_begin", stage(StageStep::Begin)),
        (
            "pipeline_hazards",
            stage(StageStep::Hazards(vec![Hazard {
                evidence: vec!["written: data/".into()],
                ..Hazard::new(
                    HazardName::LostFiles,
                    "web has written data",
                    "add a volume",
                )
            }])),
        ),
        (
            "pipeline_accept",
            PipelineChange::Accept {
                run: 7,
                names: HazardName::ALL.into(),
                by: "user:ana".into(),
            },
        ),
        ("pipeline_record", stage(StageStep::Record(record()))),
        (
            "pipeline_hold",
            stage(StageStep::Hold {
                reason: Some("frozen".into()),
            }),
        ),
        (
            "pipeline_fetched",
            stage(StageStep::Fetched {
                commit: commit(),
                source: Digest([8; 32]),
                stages: vec![check],
            }),
        ),
        (
            "pipeline_skip",
            stage(StageStep::Skip {
                commit: Some(commit()),
                reason: "no trigger".into(),
            }),
        ),
        ("pipeline_succeed", stage(StageStep::Succeed)),
        (
            "pipeline_fail",
            stage(StageStep::Fail {
                reason: "exit status 1".into(),
            }),
        ),
        ("pipeline_time_out", stage(StageStep::TimeOut)),
        ("pipeline_aborted", stage(StageStep::Aborted)),
        (
            "pipeline_cancel",
            PipelineChange::Cancel {
                run,
                by: by(),
                reason: Some("wrong commit".into()),
            },
        ),
        (
            "pipeline_retry",
            PipelineChange::Retry {
                run,
                stage: Some("test".into()),
                by: by(),
            },
        ),
        (
            "pipeline_approve",
            PipelineChange::Approve {
                run,
                stage: Some("approve".into()),
                by: by(),
                reason: None,
            },
        ),
        ("pipeline_jobs_removed", PipelineChange::JobsRemoved { run }),
        (
            "pipeline_reported",
            PipelineChange::Reported {
                run,
                version: 4,
                error: Some("status 500".into()),
            },
        ),
        ("pipeline_open_preview", PipelineChange::OpenPreview { run }),
        (
            "pipeline_close_pull_request",
            PipelineChange::ClosePullRequest { number },
        ),
        (
            "pipeline_expire_preview",
            PipelineChange::ExpirePreview { number },
        ),
        (
            "pipeline_forget_preview",
            PipelineChange::ForgetPreview { number },
        ),
        (
            "pipeline_commented",
            PipelineChange::Commented {
                revision: 3,
                number,
                comment: optimus_core::state::PreviewComment {
                    id: Some(9),
                    digest: Digest([7; 32]),
                },
                error: Some("status 403".into()),
            },
        ),
        (
            "pipeline_connect_preview_options",
            connect_with_preview_options(),
        ),
    ];
    changes
        .into_iter()
        .map(|(sample, change)| {
            (
                sample,
                Command::Pipeline {
                    project: name("shop"),
                    change,
                },
            )
        })
        .chain(git_host_commands())
}
