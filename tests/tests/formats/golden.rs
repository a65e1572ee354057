//! Golden-file tests: bytes that earlier releases wrote to disk or sent over the network must always decode.
//!
//! `UPDATE_EXPECT=1` writes missing files but never rewrites one. A failure here means that a change altered the
//! meaning of existing bytes. Introduce a new version instead.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use optimus_api_types::notifications::{ReceiverKind, ReceiverRoute, ReceiverSettings};
use optimus_api_types::webhooks::WebhookFormat;
use optimus_common::artifact::{ArtifactHead, ArtifactRequest, Digest};
use optimus_common::attach::AttachRequest;
use optimus_common::backup::{RepositoryUsage, UnarchivedChanges};
use optimus_common::codec::{self, FRAME_HEAD};
use optimus_common::environment::{
    EnvironmentRules, FrozenUntil, ResourceDefaults, ResourceMaximum,
};
use optimus_common::exposition;
use optimus_common::ids::RequestId;
use optimus_common::join_token::Role;
use optimus_common::model::rehearsal::{
    Compatibility, RehearsalFault, RehearsalMode, RehearsalReport, TableLock,
};
use optimus_common::protocol::*;
use optimus_common::reason::{Exit, InfeasibleNode, InfeasibleReason, Oom};
use optimus_common::spec::{self, ParseContext, WorkloadSpec};
use optimus_common::stats::StatChange;
use optimus_common::usage::{
    AllocUsage, HistoryRequest, HistoryResponse, Point, UsageInterval, UsageReport,
};
use optimus_common::{
    AllocId, BuildId, Bytes, ClusterId, DeploymentId, Millicores, Name, NodeId, Reason, RunId,
    Span, Timestamp, TokenId, UserName, WorkloadKey,
};
use optimus_core::state::access::PasswordHash;
use optimus_core::state::command::*;
use optimus_core::state::{
    AccessChange, Actor, ArtifactChange, ArtifactProvenance, AuditEntry, AuditResult,
    BackupOutcome, BackupPhase, BackupStep, BackupTask, BuildStep, ClusterMember, DrillRecord,
    ObjectRef, PlacementStrategy, Pool, Proposal, Quota, QuotaKey, RecoveryPoint,
    ReleaseOriginRecord, RepositoryUsageRecord, Rewrap, RotationPhase, RunPhase, Sample,
    ScheduledTime, SecretKey, SecretScope, SecretVersion, SkipReason, State, Trigger, Volume,
    VolumeKey, Webhook, WebhookChange, WrappedDataKey,
};
use optimus_core::state::{DeliveryResult, ReceiverChange, ReceiverProgress};
use optimus_tests::harness::repo_root;
use uuid::Uuid;

pub fn uuid(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

pub fn key() -> WorkloadKey {
    let name = |n: &str| Name::new(n).unwrap();
    WorkloadKey {
        project: name("shop"),
        environment: name("prod"),
        workload: name("web"),
    }
}

pub fn spec_of(text: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv/shop".into(),
        environment: None,
    };
    spec::parse_toml("optimus.toml", text, &context)
        .unwrap()
        .spec
        .workloads
        .into_values()
        .next()
        .unwrap()
}

fn full_spec() -> WorkloadSpec {
    spec_of(
        "name = \"web\"\nrun = [\"python3\", \"app.py\"]\nuser = \"www\"\nreplicas = 3\nports = { http = \"auto\", admin = 9000 }\ncpu = 0.5\nmemory = \"64M..128M\"\n\
         pids = 64\nsecrets = [\"TOKEN\"]\nenv = { A = \"1\" }\nlabels = { team = \"a\" }\nhealth = { http = \"/h\", port = \"admin\", healthy_after = 2 }\n\
         liveness = \"tcp\"\nrestart = { delay = \"2s\" }\nstop = { signal = \"INT\", grace = \"5s\" }\nupdate = { strategy = \"canary\", parallel = 2 }\nlogs = { size = \"1M\" }\n",
    )
}

fn exit() -> Exit {
    let oom = Some(Oom {
        limit: Bytes(64),
        peak: Bytes(63),
        kills: 2,
        by_host: false,
    });
    Exit {
        code: None,
        signal: Some(9),
        oom,
        at: Timestamp(5),
        ran_for: Span(7),
    }
}

fn status() -> AllocStatus {
    let last = Box::new(Reason::OutOfMemory {
        exit: exit(),
        oom: exit().oom.unwrap(),
    });
    AllocStatus {
        id: AllocId(uuid(7)),
        seq: 9,
        phase: Phase::Backoff,
        ready: false,
        ready_since: Some(Timestamp(3)),
        reason: Some(Reason::CrashLoop {
            restarts: 3,
            next_start: Timestamp(9),
            last,
        }),
        restarts: 3,
        pid: Some(11),
        started_at: Some(Timestamp(4)),
        last_exit: Some(exit()),
        unenforced: vec!["cpu: no right".into()],
        last_lines: vec!["boom".into()],
        limits: None,
        volumes: vec![],
        child_oom_kills: None,
        uncovered_volumes: vec![],
        answer: None,
        killed_after: None,
        kept_data: false,
        full_host: None,
        image: None,
    }
}

fn facts() -> NodeFingerprint {
    NodeFingerprint {
        name: "host-1".into(),
        version: "0.1.0".into(),
        cpu: Millicores(4000),
        memory: Bytes(1 << 33),
        arch: "x86_64".into(),
        kernel: "6.1".into(),
        cgroup: "v2".into(),
        unenforced: vec![],
        drivers: vec!["process".into()],
        ports: (20000, 29999),
        address: "10.0.0.5".into(),
        boot_id: "b".into(),
        labels: BTreeMap::from([("zone".into(), "a".into())]),
        ..NodeFingerprint::default()
    }
}

fn commands() -> Vec<(&'static str, Command)> {
    let node = NodeId(uuid(1));
    let alloc = AllocId(uuid(7));
    let deployment = DeploymentId(uuid(3));
    let nodes = vec![InfeasibleNode {
        node: "host-1".into(),
        reason: InfeasibleReason::Cpu {
            requested: Millicores(500),
            free: Millicores(0),
        },
    }];
    let plan = Plan {
        place: vec![Placement {
            alloc,
            key: key(),
            index: 1,
            release: 2,
            node,
            ports: vec![("http".into(), 20_001)],
        }],
        stop: vec![(alloc, Reason::Replaced { release: 2 })],
        forget: vec![alloc],
        deployments: vec![
            DeploymentStep::Progress {
                id: deployment,
                ready: 2,
            },
            DeploymentStep::Succeed { id: deployment },
            DeploymentStep::Fail {
                id: deployment,
                reason: Reason::NoNodeFits {
                    nodes,
                    counts: vec![],
                    need: None,
                },
            },
            DeploymentStep::RolledBack { id: deployment },
        ],
        remove: vec![key()],
        ..Plan::default()
    };
    let item = DeployItem {
        key: key(),
        spec: Arc::new(full_spec()),
        source: Some("name = \"web\"".into()),
        file: None,
        deployment,
        provenance: Default::default(),
    };
    let key_fingerprint = vec![1, 2];
    let certificate_expires_at = Timestamp(99);
    let password = PasswordHash {
        memory_kib: 19_456,
        passes: 2,
        lanes: 1,
        salt: vec![1],
        hash: vec![2],
    };
    let user = AccessChange::AddUser {
        name: UserName::new("ana").unwrap(),
        password: Some(password),
    };
    let text = |text: &str| text.to_owned();
    let actor = Actor {
        principal: text("user ana"),
        by: Some(text("key 7")),
        address: text("::1"),
        operation: text("stop_workload"),
        object: text("/v1"),
        request: text("r"),
        trace: None,
    };
    vec![
        (
            "create_cluster",
            Command::CreateCluster {
                id: ClusterId(uuid(2)),
                ca_certificate: vec![1],
                ca_key_sealed: vec![2, 3],
            },
        ),
        (
            "create_token",
            Command::CreateToken {
                id: TokenId(uuid(4)),
                secret_hash: vec![9; 32],
                expires_at: Timestamp(100),
                uses: 2,
                role: Role::Agent,
            },
        ),
        (
            "revoke_token",
            Command::RevokeToken {
                id: TokenId(uuid(4)),
            },
        ),
        (
            "admit_node",
            Command::AdmitNode {
                token: TokenId(uuid(4)),
                node,
                name: "host-1".into(),
                key_fingerprint,
                certificate_expires_at,
            },
        ),
        (
            "node_up",
            Command::NodeUp {
                node,
                facts: facts(),
            },
        ),
        ("node_down", Command::NodeDown { node }),
        (
            "node_twice",
            Command::RecordDuplicateNode {
                node,
                name: "host-1".into(),
                address: "10.0.0.6".into(),
            },
        ),
        (
            "node_certificate",
            Command::NodeCertificate {
                node,
                key_fingerprint: vec![1],
                expires_at: Timestamp(8),
            },
        ),
        (
            "deploy",
            Command::Deploy {
                items: vec![item.clone()],
            },
        ),
        (
            "restart",
            Command::Restart {
                key: key(),
                deployment,
            },
        ),
        (
            "take_secrets",
            Command::RefreshSecrets {
                key: key(),
                deployment,
            },
        ),
        (
            "scale",
            Command::Scale {
                key: key(),
                replicas: 5,
                deployment,
            },
        ),
        ("stop_workload", Command::StopWorkload { key: key() }),
        ("remove_workload", Command::RemoveWorkload { key: key() }),
        ("plan", Command::Plan(plan)),
        (
            "report",
            Command::Report {
                node,
                statuses: vec![status()],
                gone: vec![alloc],
            },
        ),
        (
            "admit_server",
            Command::AdmitServer {
                token: Some(TokenId(uuid(4))),
                server: server(),
                key_fingerprint: vec![1, 2],
            },
        ),
        (
            "server_up",
            Command::ServerUp {
                id: 7,
                server: server(),
            },
        ),
        ("raise_version", Command::RaiseVersion { to: 2 }),
        ("remove_server", Command::RemoveServer { id: 7 }),
        ("forget_server", Command::ForgetServer { id: 7 }),
        ("remove_node", Command::RemoveNode { node }),
        (
            "rotate_ca",
            Command::RotateCa {
                number: 1,
                certificate: vec![1],
                key_sealed: vec![2],
                cross: vec![3],
                overlap: Span(4),
            },
        ),
        ("abort_rotation", Command::AbortRotation { number: 1 }),
        (
            "rotation_waited",
            Command::RotationWaited {
                number: 1,
                phase: RotationPhase::Sign,
                waited: Span(60_000),
            },
        ),
        ("force_rotation", Command::ForceRotation),
        ("resume_cluster", Command::ResumeCluster),
        (
            "step_rotation",
            Command::StepRotation {
                number: 1,
                from: RotationPhase::Announce,
            },
        ),
        (
            "member_ca",
            Command::MemberCa {
                member: ClusterMember::Node(node),
                trusted: 1,
                signer: 0,
            },
        ),
        (
            "member_clock",
            Command::MemberClock {
                member: ClusterMember::Server(7),
                skew_ms: Some(-14_000),
            },
        ),
        (
            "deploy_rehearsed",
            Command::DeployIf {
                items: vec![item.clone()],
                revision: u64::MAX,
                rehearsal: RehearsalMode::Only,
            },
        ),
        ("plan_rehearsed", Command::Plan(rehearsed_plan())),
        (
            "plan_shared_reservation",
            Command::Plan(Plan {
                share: vec![(AllocId(uuid(19)), AllocId(uuid(20)))],
                ..Plan::default()
            }),
        ),
        (
            "admitted",
            Command::Admitted(Box::new(optimus_core::state::command::Admitted {
                accepted: [optimus_api_types::v1::HazardName::LostFiles].into(),
                backup: Some(optimus_core::state::BackupGate {
                    id: deployment,
                    workloads: vec![key()],
                }),
                dropped: vec![key()],
                ..Command::Deploy {
                    items: vec![DeployItem {
                        provenance: optimus_core::state::command::Provenance {
                            commit: Some(Arc::new(optimus_common::commit::CommitInfo {
                                sha: "a".repeat(40),
                                author: "Ana".into(),
                                message: "Add search".into(),
                                working_tree: Some(optimus_common::commit::WorkingTree::Modified),
                            })),
                            ..Default::default()
                        },
                        ..item.clone()
                    }],
                }
                .into()
            })),
        ),
        (
            "deploy_if",
            Command::DeployIf {
                items: vec![item.clone()],
                revision: 41,
                rehearsal: Default::default(),
            },
        ),
        (
            "resize",
            Command::Resize {
                key: key(),
                limits: NewLimits {
                    cpu: Some(Millicores(500)),
                    ..NewLimits::default()
                },
                replicas: Some(4),
                deployment,
            },
        ),
        (
            "rewrap",
            Command::Rewrap(Rewrap {
                revision: 3,
                root_key: vec![7; 16],
                ca_key_sealed: vec![8; 40],
                holders: vec![1, 2, 3],
                data_keys: vec![],
            }),
        ),
        (
            "count_traffic",
            Command::CountTraffic {
                router: "edge-1".into(),
                generation: 300,
                counts: vec![(
                    alloc,
                    Sample {
                        requests: 9,
                        errors: 1,
                        latency: vec![3, 5],
                    },
                )],
            },
        ),
        (
            "ack_endpoints",
            Command::AckEndpoints {
                router: "edge-1".into(),
                generation: 300,
            },
        ),
        ("access", Command::Access(user)),
        ("receiver", Command::Receiver(receiver(false))),
        ("receiver_with_logs", Command::Receiver(receiver(true))),
        (
            "receiver_with_topics",
            Command::Receiver(receiver_with_topics()),
        ),
        (
            "receiver_progress",
            Command::Receiver(ReceiverChange::Progress {
                name: Name::new("ops").unwrap(),
                revision: 7,
                progress: ReceiverProgress {
                    cursor: 9,
                    is_synced: true,
                },
                result: Some(DeliveryResult::Dropped("too large".into())),
            }),
        ),
        (
            "webhook_dropped",
            Command::Webhook(WebhookChange::Dropped {
                name: Name::new("chat").unwrap(),
                revision: 7,
                cursor: (9, 1),
                reason: "too large".into(),
            }),
        ),
        ("webhook", Command::Webhook(webhook(false))),
        ("webhook_with_logs", Command::Webhook(webhook(true))),
        ("otlp", Command::Otlp(otlp())),
        (
            "otlp_remove",
            Command::Otlp(optimus_core::state::OtlpChange::Remove),
        ),
        (
            "webhook_told",
            Command::Webhook(WebhookChange::Progress {
                name: Name::new("chat").unwrap(),
                revision: 7,
                cursor: (9, 1),
                failed: Some("it answered 500".into()),
                attempted: true,
            }),
        ),
        (
            "acted",
            Command::Audited {
                actor: Box::new(actor.clone()),
                command: Box::new(Command::StopWorkload { key: key() }),
            },
        ),
        (
            "audit",
            Command::Audit(vec![AuditEntry {
                at: Timestamp(7),
                actor,
                subject: None,
                result: AuditResult::Denied("no".into()),
                change: None,
                count: 3,
            }]),
        ),
        (
            "steer",
            Command::ControlDeployment {
                key: key(),
                action: DeploymentAction::RollBack { to: Some(1) },
                reason: Some("slow".into()),
                deployment,
            },
        ),
        (
            "plan_migrate",
            Command::Plan(Plan {
                migrate: vec![alloc],
                ..Plan::default()
            }),
        ),
        ("start_run", Command::StartRun(job_run_request())),
        (
            "cancel_run",
            Command::CancelRun {
                key: key(),
                number: 3,
            },
        ),
        ("run_steps", Command::RunSteps(run_steps(alloc))),
        (
            "change_node",
            Command::ChangeNode {
                node,
                change: NodeChange::Labels(BTreeMap::from([("zone".into(), Some("b".into()))])),
            },
        ),
        (
            "drain_node",
            Command::ChangeNode {
                node,
                change: NodeChange::Drain {
                    deadline: Some(Timestamp(9)),
                    keep_daemons: true,
                },
            },
        ),
        (
            "set_node",
            Command::ChangeNode {
                node,
                change: set_node(),
            },
        ),
        ("node_drained", Command::NodeDrained { node }),
        (
            "set_rebalance",
            Command::SetRebalance {
                automatic: true,
                moves: 3,
                every: Span::secs(600),
            },
        ),
        ("rebalance", Command::Rebalance { moves: vec![alloc] }),
        (
            "set_quota",
            Command::SetQuota {
                key: quota_key(),
                quota: Quota {
                    cpu: Some(Millicores(5)),
                    replicas: Some(7),
                    ..Quota::default()
                },
            },
        ),
        (
            "set_security_policy",
            Command::SetSecurityPolicy {
                project: Name::new("shop").unwrap(),
                policy: optimus_common::security_policy::SecurityPolicy {
                    forbid_root: true,
                    forbid_sandbox_none: false,
                    forbid_host_mounts: true,
                },
            },
        ),
        (
            "change_grant",
            Command::ChangeGrant {
                key: key(),
                privileges: [
                    "root",
                    "user:www-data",
                    "sandbox-none",
                    "network:host",
                    "mount:/srv",
                    "mount-ro:/etc/ssl",
                    "device:/dev/fuse",
                    "device-ro:/dev/sda",
                    "capability:NET_ADMIN",
                    "privileged",
                    "host-pid",
                    "host-root",
                ]
                .map(|text| text.parse().unwrap())
                .into(),
                is_granted: true,
            },
        ),
        (
            "set_maintenance",
            Command::SetMaintenance {
                key: key(),
                enabled: true,
                page: Some("<h1>Back soon</h1>".into()),
            },
        ),
        (
            "override",
            Command::Override {
                key: key(),
                based_on: 3,
                change: Box::new(optimus_common::spec::overrides::Change {
                    spec: full_spec(),
                    set: ["memory".to_owned()].into(),
                    reset: ["env.MODE".to_owned()].into(),
                }),
                deployment,
            },
        ),
        (
            "patch",
            Command::Patch {
                item: DeployItem {
                    key: key(),
                    spec: Arc::new(full_spec()),
                    source: None,
                    file: None,
                    deployment,
                    provenance: Default::default(),
                },
            },
        ),
        ("remove_quota", Command::RemoveQuota { key: quota_key() }),
        (
            "set_pool",
            Command::SetPool {
                pool: Pool {
                    name: Name::new("gpu").unwrap(),
                    strategy: PlacementStrategy::BinPack,
                },
            },
        ),
        (
            "remove_pool",
            Command::RemovePool {
                name: Name::new("gpu").unwrap(),
            },
        ),
        (
            "set_volume",
            Command::SetVolume {
                volume: Volume {
                    key: volume_key(),
                    node,
                },
            },
        ),
        (
            "remove_volume",
            Command::RemoveVolume {
                key: volume_key(),
                keeps_files: false,
            },
        ),
        (
            "remove_volume_keeping_files",
            Command::RemoveVolume {
                key: volume_key(),
                keeps_files: true,
            },
        ),
        ("move_volume", begin_volume_move(node)),
        (
            "council",
            Command::Council(optimus_core::state::CouncilChange::Apply {
                key: (
                    optimus_api_types::council::CouncilSubject::Workload(key()),
                    3,
                ),
                revision: 41,
                by: optimus_core::state::Applicant::User {
                    override_reason: Some("incident".into()),
                },
                deployment: DeploymentId(uuid(7)),
            }),
        ),
        ("set_alert_rule", set_alert_rule()),
        ("silence_alerts", silence_alerts()),
        ("alerts_evaluated", alerts_evaluated(node)),
        (
            "drain_with_volumes",
            Command::ChangeNode {
                node,
                change: NodeChange::DrainWithVolumes {
                    deadline: None,
                    keep_daemons: true,
                },
            },
        ),
        (
            "drain_for_maintenance",
            Command::ChangeNode {
                node,
                change: NodeChange::DrainForMaintenance {
                    deadline: Some(Timestamp(9)),
                    keep_daemons: true,
                    move_volumes: false,
                    reboot: true,
                    away: Span::secs(1800),
                },
            },
        ),
        (
            "set_secret",
            Command::SetSecret {
                key: secret_key(),
                sealed: vec![3; 60],
                data_key: vault(),
            },
        ),
        (
            "generate_secret",
            Command::GenerateSecret {
                key: secret_key(),
                sealed: vec![3; 60],
                data_key: vault(),
            },
        ),
        (
            "rotate_database_password",
            Command::Database {
                key: key(),
                change: optimus_core::state::DatabaseChange::RotatePassword {
                    sealed: vec![3; 60],
                    data_key: vault(),
                    deployment: DeploymentId(uuid::Uuid::from_u128(9)),
                },
            },
        ),
        (
            "database_password_changed",
            Command::Database {
                key: key(),
                change: optimus_core::state::DatabaseChange::PasswordChanged {
                    version: 2,
                    deployments: vec![(key().workload, DeploymentId(uuid::Uuid::from_u128(9)))],
                },
            },
        ),
        (
            "database_checkup",
            Command::Database {
                key: key(),
                change: optimus_core::state::DatabaseChange::Checkup {
                    faults: [optimus_core::state::DatabaseFault::DiskLow].into(),
                },
            },
        ),
        (
            "reveal_database_url",
            Command::Database {
                key: key(),
                change: optimus_core::state::DatabaseChange::RevealUrl,
            },
        ),
        ("remove_secret", Command::RemoveSecret { key: secret_key() }),
        (
            "if",
            Command::If {
                object: ObjectRef::Workload(key()),
                etag: Some(41),
                then: Box::new(Command::StopWorkload { key: key() }),
            },
        ),
        (
            "flush_events",
            Command::FlushEvents {
                allocs: vec![AllocId(uuid(7))],
            },
        ),
        (
            "autoscale",
            Command::Autoscale(optimus_core::state::AutoscaleChange {
                key: key(),
                revision: 41,
                replicas: 2,
                step: optimus_core::state::AutoscaleStep::Scale {
                    to: 4,
                    cause: optimus_api_types::v1::ScaleCause::Load,
                    load: Some(optimus_api_types::v1::ScaleLoad {
                        metric: optimus_common::gauge::Gauge::CpuPercent,
                        value: optimus_common::gauge::Finite::new(97.5),
                        target: optimus_common::gauge::Finite::new(50.0),
                    }),
                },
            }),
        ),
        (
            "ack_events",
            Command::AckEvents {
                subscriber: "admin/ci-42".into(),
                seq: 300,
            },
        ),
        (
            "start_one_off",
            Command::StartOneOff {
                placement: Placement {
                    alloc,
                    key: key(),
                    index: optimus_common::protocol::ONE_OFF_SLOT,
                    release: 3,
                    node,
                    ports: vec![("http".into(), 20_001)],
                },
                one_off: optimus_core::state::OneOff {
                    resources: full_spec().resources,
                    volumes: optimus_core::state::OneOffVolumes::Shared,
                },
                by: "admin".into(),
                action: "ran `sh` in a one-off replica".into(),
            },
        ),
        (
            "enter_copy",
            Command::RecordAttach {
                alloc,
                by: "admin".into(),
                action: "ran `sh`".into(),
            },
        ),
        (
            "artifact_held",
            Command::Artifact(ArtifactChange::Stored {
                digest: Digest([7; 32]),
                size: Bytes(9),
                server: 1,
                provenance: Some(provenance()),
            }),
        ),
        (
            "artifact_held_as_layers",
            Command::Artifact(ArtifactChange::Stored {
                digest: Digest([7; 32]),
                size: Bytes(9),
                server: 1,
                provenance: Some(ArtifactProvenance {
                    layers: vec![Digest([5; 32]), Digest([6; 32])],
                    ..provenance()
                }),
            }),
        ),
        (
            "artifact_evict",
            Command::Artifact(ArtifactChange::Evict { bytes: Bytes(9) }),
        ),
        (
            "artifact_lost",
            Command::Artifact(ArtifactChange::Lost {
                digest: Digest([7; 32]),
                server: 1,
            }),
        ),
        (
            "artifact_drop",
            Command::Artifact(ArtifactChange::Drop {
                digests: vec![Digest([7; 32])],
            }),
        ),
        (
            "backup_arm",
            backup(BackupStep::Arm {
                release: 2,
                decided: Timestamp(5),
                next: Some(Timestamp(60_000)),
            }),
        ),
        (
            "backup_due",
            backup(BackupStep::Due {
                at: Timestamp(60_000),
                id: RunId(uuid(15)),
                start: true,
                next: None,
            }),
        ),
        (
            "backup_ask",
            backup(BackupStep::Request {
                id: RunId(uuid(16)),
                task: restore_task(),
                trigger: Trigger::Request,
            }),
        ),
        (
            "backup_enter",
            backup(BackupStep::EnterPhase {
                number: 1,
                phase: BackupPhase::Working,
                node,
            }),
        ),
        (
            "backup_enter_fetching",
            backup(BackupStep::EnterPhase {
                number: 1,
                phase: BackupPhase::Fetching,
                node,
            }),
        ),
        (
            "backup_end",
            backup(BackupStep::End {
                number: 1,
                outcome: Ok(backup_outcome(node)),
                start: Some(deployment),
            }),
        ),
        (
            "backup_end_failed",
            backup(BackupStep::End {
                number: 1,
                outcome: Err("the disk is full".into()),
                start: None,
            }),
        ),
        (
            "backup_end_findings",
            backup(BackupStep::End {
                number: 1,
                outcome: Err(optimus_core::state::RunFailure {
                    message: "pack 1 is damaged".into(),
                    findings: [optimus_common::backup::Finding::CorruptData].into(),
                }),
                start: None,
            }),
        ),
        (
            "backup_cancel",
            backup(BackupStep::Cancel {
                number: 1,
                start: deployment,
            }),
        ),
        (
            "backup_late",
            backup(BackupStep::SetOverdue { overdue: true }),
        ),
        (
            "backup_default_copy",
            backup(BackupStep::SetDefaultCopy {
                to: Some("node:host-2".into()),
            }),
        ),
        (
            "backup_choose_host_path",
            backup(BackupStep::ChooseHostPath {
                path: "/srv/uploads".into(),
                choice: optimus_common::model::backups::HostPathChoice::Include,
            }),
        ),
        (
            "backup_expire_wal",
            backup(BackupStep::ExpireWal(optimus_core::state::WalHorizon {
                repository: (None, Some("node:host-1".into())),
                since: Timestamp(7),
                decided_at: Timestamp(9),
            })),
        ),
        ("backup_wal_status", {
            let lag = Some(optimus_core::state::WalLag {
                complete_until: Timestamp(7),
                why: "the disk is full".into(),
                silent_since: None,
            });
            backup(BackupStep::WalStatus {
                statuses: vec![optimus_core::state::WalStatus {
                    to: Some("node:host-1".into()),
                    lag,
                    shipped: None,
                }],
            })
        }),
        (
            "backup_log",
            backup(BackupStep::SetUnarchived {
                unarchived: Some(UnarchivedChanges {
                    since: Timestamp(7),
                    why: "the disk is full".into(),
                }),
            }),
        ),
        (
            "backup_restore_as",
            backup(BackupStep::RestoreAs {
                id: RunId(uuid(17)),
                task: restore_until(),
                database: optimus_core::state::NewDatabase {
                    key: key(),
                    spec: Arc::new(full_spec()),
                    deployment: DeploymentId(uuid(18)),
                    requested_by: Some("user ana".into()),
                    replaces: false,
                },
            }),
        ),
        (
            "backup_let_go",
            backup(BackupStep::Delete {
                snapshots: vec!["4f1a".into(), "77c0".into()],
            }),
        ),
        (
            "backup_ask_until",
            backup(BackupStep::Request {
                id: RunId(uuid(17)),
                task: restore_until(),
                trigger: Trigger::Request,
            }),
        ),
        (
            "backup_ask_before",
            backup(BackupStep::Request {
                id: RunId(uuid(17)),
                task: restore_before(),
                trigger: Trigger::Request,
            }),
        ),
        (
            "backup_ask_drill",
            backup(BackupStep::Request {
                id: RunId(uuid(18)),
                task: drill_task(),
                trigger: Trigger::Schedule,
            }),
        ),
        (
            "backup_end_drill",
            backup(BackupStep::End {
                number: 2,
                outcome: Ok(drill_outcome()),
                start: None,
            }),
        ),
        (
            "set_backup_key",
            Command::SetBackupKey {
                environment: Some(secret_key().scope),
                sealed: vec![3; 60],
                data_key: vault(),
                replace: false,
            },
        ),
        (
            "backup_copied",
            backup(BackupStep::End {
                number: 2,
                outcome: Ok(copied_outcome(node)),
                start: None,
            }),
        ),
        (
            "set_environment",
            Command::SetEnvironment {
                key: secret_key().scope,
                rules: environment_rules(),
                if_revision: Some(4),
            },
        ),
        (
            "remove_environment",
            Command::RemoveEnvironment {
                key: secret_key().scope,
            },
        ),
        (
            "promote",
            Command::Promote {
                items: vec![item.clone()],
                origins: BTreeMap::from([(
                    key().workload,
                    ReleaseOriginRecord {
                        environment: Name::new("staging").unwrap(),
                        release: 12,
                    },
                )]),
                revision: 41,
            },
        ),
        (
            "approve",
            Command::ControlDeployment {
                key: key(),
                action: DeploymentAction::Approve { by: "ana".into() },
                reason: Some("hotfix".into()),
                deployment,
            },
        ),
        (
            "plan_held",
            Command::Plan(Plan {
                deployments: vec![
                    DeploymentStep::Hold {
                        id: deployment,
                        reason: Reason::AwaitingApproval {
                            host_owners: vec![],
                            until: Timestamp(9),
                        },
                    },
                    DeploymentStep::Admit { id: deployment },
                    DeploymentStep::Expire {
                        id: deployment,
                        reason: Reason::NotApproved {
                            within: Span::secs(60),
                        },
                    },
                ],
                ..Plan::default()
            }),
        ),
        (
            "plan_lacks",
            Command::Plan(Plan {
                deployments: vec![DeploymentStep::AwaitPrefetch {
                    id: deployment,
                    reason: Reason::Fetching {
                        done: Bytes(0),
                        total: Bytes(0),
                    },
                }],
                ..Plan::default()
            }),
        ),
        (
            "build_wait",
            build(BuildStep::Wait {
                reason: Reason::NoNodes,
            }),
        ),
        ("build_begin", build(BuildStep::Begin { node })),
        ("build_reach", build(BuildStep::Progress { node, step: 2 })),
        (
            "build_lose",
            build(BuildStep::Requeue {
                node,
                why: "the disk is full".into(),
            }),
        ),
        (
            "build_succeed",
            build(BuildStep::Succeed {
                sources: Default::default(),
                declared: None,
                node,
                artifact: Digest([7; 32]),
                image: Some("optimus-build:1".into()),
                tools: Default::default(),
            }),
        ),
        (
            "build_succeed_with_sources",
            build(BuildStep::Succeed {
                declared: None,
                node,
                artifact: Digest([7; 32]),
                image: None,
                tools: [("python".into(), "3.13.16".into())].into(),
                sources: [("python".into(), "conda-forge".into())].into(),
            }),
        ),
        (
            "build_fail",
            build(BuildStep::Fail {
                reason: Reason::BuildFailed {
                    why: "exited".into(),
                    last_lines: vec!["boom".into()],
                    cause: None,
                },
            }),
        ),
        (
            "build_cancel",
            build(BuildStep::Cancel {
                reason: Reason::Aborted { why: None },
            }),
        ),
    ]
}

fn ingress_commands() -> Vec<(&'static str, Command)> {
    use optimus_api_types::v1::AcmeChallengeType;
    use optimus_core::state::{
        AcmeAccount, AcmeSettings, IngressChange, IngressSettings, StoredCertificate,
        WrappedDataKey,
    };
    let host = || "shop.test".to_owned();
    let name = || optimus_common::Name::new("shop").unwrap();
    let directory = || "https://ca.test/directory".to_owned();
    let email = || Some("ops@shop.test".to_owned());
    let vault = || WrappedDataKey {
        id: vec![1],
        key_sealed: vec![2],
        root_key: vec![3],
    };
    let certificate = |directory| StoredCertificate {
        chain: vec![vec![4], vec![5]],
        key_sealed: vec![6],
        hosts: vec![host()],
        issuer: "Test CA".into(),
        not_before: Timestamp(1),
        not_after: Timestamp(2),
        directory,
    };
    let challenge = AcmeChallengeType::TlsAlpn01;
    let settings = IngressSettings {
        base_domain: Some("apps.test".into()),
        flat_urls: false,
        certificate_budget: None,
        fallback_certificate: Default::default(),
        dns_records: Default::default(),
        api_domain: Some("api.test".into()),
        trusted_proxies: vec!["10.0.0.0/8".parse().unwrap()],
        trusted_headers: vec![],
        reserved_ports: None,
        proxy_protocol: true,
        ingress_label: Some(("role".into(), "edge".into())),
        acme: AcmeSettings {
            enabled: false,
            directory: directory(),
            email: email(),
            ca_pem: Some("pem".into()),
            challenge,
            dns: None,
            external_account: None,
            dns_timeout: None,
        },
    };
    let account = AcmeAccount {
        directory: directory(),
        url: "https://ca.test/account/1".into(),
        email: email(),
        key_sealed: vec![7],
    };
    let changes = [
        ("ingress_settings", IngressChange::SetSettings(settings)),
        (
            "ingress_set_certificate",
            IngressChange::SetCertificate {
                name: name(),
                certificate: certificate(None),
                data_key: vault(),
            },
        ),
        (
            "ingress_remove_certificate",
            IngressChange::RemoveCertificate { name: name() },
        ),
        ("ingress_renew", IngressChange::Renew { host: host() }),
        (
            "ingress_set_account",
            IngressChange::SetAccount {
                account,
                data_key: vault(),
            },
        ),
        ("ingress_clear_account", IngressChange::ClearAccount),
        (
            "ingress_set_challenge",
            IngressChange::SetChallenge {
                host: host(),
                token: "t".into(),
                key_authorization: "t.k".into(),
            },
        ),
        (
            "ingress_clear_challenge",
            IngressChange::ClearChallenge { host: host() },
        ),
        (
            "ingress_issued",
            IngressChange::Issued {
                host: host(),
                certificate: certificate(Some(directory())),
                data_key: vault(),
            },
        ),
        (
            "ingress_order_failed",
            IngressChange::OrderFailed {
                host: host(),
                error: "refused".into(),
                next_attempt: Timestamp(3),
            },
        ),
        (
            "ingress_forget",
            IngressChange::Forget {
                orders: vec![host()],
                certificates: vec![host()],
            },
        ),
    ];
    changes
        .into_iter()
        .map(|(name, change)| (name, Command::Ingress(change)))
        .collect()
}

fn upgrade_commands() -> impl Iterator<Item = (&'static str, Command)> {
    use optimus_core::state::UpgradeChange::*;
    let deployment = DeploymentId(uuid(9));
    let start = Start {
        version: "18".into(),
        image: Some("postgres:18-trixie".into()),
    };
    let advance = Advance {
        phase: optimus_core::state::UpgradePhase::Loading,
        release: 3,
        error: Some(optimus_common::Reason::Cancelled),
        deployment,
    };
    [
        ("database_upgrade_start", start),
        ("database_upgrade_revert", Revert { deployment }),
        ("database_upgrade_advance", advance),
        ("database_upgrade_old_data_removed", OldDataRemoved),
        ("database_upgrade_update", Update { deployment }),
    ]
    .into_iter()
    .map(|(name, change)| {
        let change = optimus_core::state::DatabaseChange::Upgrade(change);
        (name, Command::Database { key: key(), change })
    })
}

fn pair_commands() -> impl Iterator<Item = (&'static str, Command)> {
    use optimus_core::state::HandoverCause::*;
    use optimus_core::state::Transition::*;
    use optimus_core::state::{DatabaseChange, PairChange, PairHealth, PairRequest};
    let promote = |cause| Promote { cause, floor: 9 };
    let node = NodeId(uuid(2));
    let transitions = [
        ("database_pair_started", Started { timeline: 1 }),
        ("database_pair_detach", Detach),
        ("database_pair_rebuild", Rebuild { node }),
        ("database_pair_resync", Resync),
        ("database_pair_synced", Synced { floor: 9 }),
        ("database_pair_drain", Drain),
        ("database_pair_cancel_switchover", CancelSwitchover),
        ("database_pair_promote_switchover", promote(Switchover)),
        ("database_pair_promote_node_lost", promote(NodeLost)),
        ("database_pair_promote_server_down", promote(ServerDown)),
        ("database_pair_promote_forced", promote(Forced)),
        ("database_pair_confirm", Confirm { timeline: 2 }),
        ("database_pair_reinstate", Reinstate),
        (
            "database_pair_recovered",
            Recovered {
                swap: true,
                copy: 7,
            },
        ),
    ];
    let health = PairHealth {
        primary_down: true,
        primary_error: Some("the disk is full".into()),
        standby_error: Some("its server exited".into()),
        has_async_commits: true,
        has_unlogged_tables: true,
        has_unsynced_slots: false,
        primary_unreachable: false,
    };
    let unreachable = PairHealth {
        primary_unreachable: true,
        ..PairHealth::default()
    };
    let request = |request| PairChange::Request(Some(request));
    let others = [
        ("database_pair_switchover", request(PairRequest::Switchover)),
        (
            "database_pair_release",
            request(PairRequest::ReleaseStandby),
        ),
        ("database_pair_health", PairChange::Health(health)),
        ("database_pair_unreachable", PairChange::Health(unreachable)),
        ("database_pair_dissolve", PairChange::Dissolve),
    ];
    transitions
        .into_iter()
        .map(|(name, transition)| (name, PairChange::Transition(transition)))
        .chain(others)
        .map(|(name, change)| {
            let change = DatabaseChange::Pair {
                version: 41,
                change,
            };
            (name, Command::Database { key: key(), change })
        })
}

fn stack_commands() -> [(&'static str, Command); 21] {
    use optimus_core::state::{TemplateCatalog, TemplateSourceChange as Change};
    let source = |change| Command::TemplateSource {
        name: key().project,
        change,
    };
    let fetched = |result| {
        source(Change::Fetched {
            requested: 9,
            result,
        })
    };
    let catalog = TemplateCatalog {
        digest: provenance().source,
        commit: "a".repeat(40),
        templates: 3,
        fetched_at: Timestamp(5),
    };
    let set = Change::Set {
        url: "https://git.example.com/acme/templates.git".into(),
        branch: Some("main".into()),
    };
    [
        (
            "batch",
            Command::Batch(vec![Command::StopWorkload { key: key() }]),
        ),
        (
            "record_stack_origin",
            Command::RecordStack {
                environment: optimus_core::state::EnvironmentKey::for_workload(&key()),
                change: optimus_core::state::StackChange::Deployed(
                    optimus_core::state::StackOrigin::Compose(
                        optimus_common::spec::ComposeSource {
                            directory: "shop:deploy/".into(),
                            files: vec!["compose.yaml".into()],
                            env_files: vec![".env.prod".into()],
                            has_default_files: true,
                            ignores_project_file: true,
                        },
                    ),
                ),
            },
        ),
        (
            "record_stack_project_file",
            Command::RecordStack {
                environment: optimus_core::state::EnvironmentKey::for_workload(&key()),
                change: optimus_core::state::StackChange::Deployed(
                    optimus_core::state::StackOrigin::ProjectFile,
                ),
            },
        ),
        (
            "record_image_check",
            Command::RecordStack {
                environment: optimus_core::state::EnvironmentKey::for_workload(&key()),
                change: optimus_core::state::StackChange::ImageChecked {
                    reference: "app:1".into(),
                    digests: vec!["sha256:01".into()],
                },
            },
        ),
        (
            "record_volume_sources",
            Command::RecordVolumeSources {
                environment: optimus_core::state::EnvironmentKey::for_workload(&key()),
                sources: vec![optimus_common::spec::VolumeSource {
                    source: "./data".into(),
                    volume: "data2".parse().unwrap(),
                    written: true,
                }],
            },
        ),
        (
            "delete_snapshots",
            Command::Backup {
                key: key(),
                step: BackupStep::DeleteSnapshots {
                    snapshots: vec!["0123abcd".into()],
                },
            },
        ),
        (
            "accept_data",
            Command::Backup {
                key: key(),
                step: BackupStep::AcceptData {
                    id: optimus_common::RunId(uuid(7)),
                },
            },
        ),
        (
            "record_damage",
            Command::Backup {
                key: key(),
                step: BackupStep::RecordDamage {
                    snapshot: "0123abcd".into(),
                    damage: optimus_core::state::Damage::Wal,
                },
            },
        ),
        ("suspend_workload", Command::SuspendWorkload { key: key() }),
        (
            "plan_restore",
            Command::PlanRestore {
                key: key(),
                snapshot: "0123abcd".into(),
                until: Some(Timestamp(1000)),
            },
        ),
        (
            "purge_logs",
            Command::PurgeLogs {
                environment: secret_key().scope,
                workload: Some(Name::new("web").unwrap()),
                from: Timestamp(1000),
                to: Timestamp(2000),
            },
        ),
        (
            "bucket_set",
            Command::Bucket(optimus_core::state::BucketChange::Set {
                settings: Box::new(optimus_core::state::BucketSettings {
                    to: "s3://acme/optimus".into(),
                    owner: optimus_common::RunId(uuid(3)),
                    sealed_credentials: vec![3; 60],
                    sealed_identity: vec![4; 60],
                    key_file: vec![5; 60],
                }),
                data_key: vault(),
                recovery_key: Some(vec![6; 60]),
                key_created_at: Some(Timestamp(1000)),
            }),
        ),
        (
            "bucket_report",
            Command::Bucket(optimus_core::state::BucketChange::Report {
                since: Timestamp(1000),
                report: optimus_core::state::BucketReport::Saved(Timestamp(2000)),
            }),
        ),
        (
            "bucket_activate",
            Command::Bucket(optimus_core::state::BucketChange::Activate),
        ),
        (
            "attach_repository",
            Command::AttachRepository {
                environment: secret_key().scope,
                repository: optimus_core::state::AttachedRepository {
                    to: "s3://acme/optimus".into(),
                    sealed_key: vec![3; 60],
                    read_only: true,
                },
                data_key: vault(),
            },
        ),
        (
            "backup_import",
            backup(BackupStep::Import(optimus_core::state::BackupImport {
                to: "/mnt/backup".into(),
                points: Vec::from_iter(backup_outcome(NodeId(uuid(2))).point),
                rewinds: vec![optimus_core::state::Rewind {
                    to: Timestamp(5),
                    at: Timestamp(7),
                }],
                last_number: 12,
                wal_until: None,
                suspect: Default::default(),
            })),
        ),
        (
            "backup_rescan",
            backup(BackupStep::Rescan(
                optimus_core::state::RescanStep::Attempted(optimus_core::state::RescanAttempt {
                    repository: (Some(NodeId(uuid(2))), Some("/mnt/backup".into())),
                    error: Some("denied".into()),
                }),
            )),
        ),
        ("template_source_set", source(set)),
        ("template_source_fetched", fetched(Ok(catalog))),
        (
            "template_source_failed",
            fetched(Err("the fetch timed out".into())),
        ),
        ("template_source_remove", source(Change::Remove)),
    ]
}

fn set_node() -> NodeChange {
    NodeChange::Set {
        labels: BTreeMap::from([("zone".into(), "b".into())]),
        pool: Name::new("gpu").ok(),
        cordoned: true,
    }
}

fn build(step: BuildStep) -> Command {
    Command::Build {
        id: BuildId(uuid(3)),
        step,
    }
}

fn backup(step: BackupStep) -> Command {
    Command::Backup { key: key(), step }
}

fn restore_task() -> BackupTask {
    BackupTask::Restore {
        snapshot: "4f1a".into(),
        paths: vec!["/data/a".into()],
        in_place: false,
        until: None,
        into: None,
        on: None,
        before: None,
    }
}

fn restore_until() -> BackupTask {
    let into = Name::new("staging").ok();
    let on = Some(NodeId(uuid(3)));
    BackupTask::Restore {
        snapshot: "4f1a".into(),
        paths: vec![],
        in_place: false,
        until: Some(Timestamp(70_000)),
        into,
        on,
        before: None,
    }
}

fn rehearsed_plan() -> Plan {
    let id = DeploymentId(uuid(18));
    let report = Arc::new(RehearsalReport {
        error: None,
        data_at: Some(Timestamp(70_000)),
        restore_took: Span::secs(4),
        command_took: Span::secs(2),
        command_error: None,
        longest_lock: Some(TableLock {
            table: "orders".into(),
            held: Span(480),
            blocks_reads: true,
        }),
        lock_limit: Span::secs(5),
        rewritten: vec!["orders".into()],
        dropped: vec!["orders.note".into()],
        required: vec!["orders.paid".into()],
        deleted: vec!["carts (12)".into()],
        compatibility: Compatibility::Breaks {
            paths: 2,
            failed: vec!["/orders/2".into()],
        },
        last_lines: vec!["no such column".into()],
    });
    let reason = Reason::RehearsalStopped {
        fault: RehearsalFault::BreaksCurrentRelease,
    };
    Plan {
        deployments: vec![
            DeploymentStep::Rehearsed { id, report },
            DeploymentStep::Expire { id, reason },
        ],
        ..Plan::default()
    }
}

fn restore_before() -> BackupTask {
    let mut task = restore_until();
    if let BackupTask::Restore { before, .. } = &mut task {
        *before = "00000011170-3000f28".parse().ok();
    }
    task
}

fn drill_task() -> BackupTask {
    BackupTask::Drill {
        snapshot: "4f1a".into(),
    }
}

fn drill_outcome() -> BackupOutcome {
    let drill = DrillRecord {
        snapshot: "4f1a".into(),
        backup_at: Timestamp(60_500),
        at: Timestamp(80_000),
        took: Span(900),
        checked: true,
    };
    BackupOutcome {
        message: "7 files".into(),
        drill: Some(drill),
        ..BackupOutcome::default()
    }
}

fn backup_outcome(node: NodeId) -> BackupOutcome {
    let point = RecoveryPoint {
        snapshot: "4f1a".into(),
        at: Timestamp(60_500),
        reported_at: Timestamp(0),
        node,
        to: Some("/mnt/backup".into()),
        volumes: vec![Name::new("data").unwrap()],
        directories: vec![],
        files: 7,
        bytes: 70_000,
        stored_bytes: 300,
        frozen: Some(Span(400)),
        skipped_files: 0,
        copy_of: None,
        continuous: false,
    };
    BackupOutcome {
        message: "7 files".into(),
        point: Some(point),
        ..BackupOutcome::default()
    }
}

fn copied_outcome(node: NodeId) -> BackupOutcome {
    let original = backup_outcome(node).point.unwrap();
    let to = Some("s3://acme/optimus".to_owned());
    let copy = RecoveryPoint {
        snapshot: "77ab".into(),
        to: to.clone(),
        copy_of: Some("4f1a".into()),
        ..original
    };
    let usage = RepositoryUsage {
        stored_bytes: 300,
        snapshots: 1,
        restored_bytes: 70_000,
        unique_bytes: 900,
        wal_bytes: 0,
    };
    let repository = Some(RepositoryUsageRecord {
        node,
        to,
        usage,
        at: Timestamp(0),
    });
    BackupOutcome {
        message: "1 copied".into(),
        copies: vec![copy],
        repository,
        ..BackupOutcome::default()
    }
}

fn job_run_request() -> JobRunRequest {
    let params = BTreeMap::from([("CUSTOMER".to_owned(), "7".to_owned())]);
    JobRunRequest {
        key: key(),
        id: RunId(uuid(12)),
        params,
        payload: Some(Arc::new(vec![1, 2, 255])),
    }
}

fn run_steps(alloc: AllocId) -> Vec<RunStep> {
    let due = ScheduledTime {
        at: Timestamp(60_000),
        local: "1970-01-01T01:01:00+01:00[Europe/Berlin]".into(),
        start_at: Timestamp(61_000),
    };
    let key = key();
    vec![
        RunStep::Arm {
            key: key.clone(),
            release: 2,
            decided: Timestamp(5),
            next: Some(due.clone()),
        },
        RunStep::Due {
            key: key.clone(),
            due: due.clone(),
            start: Ok(RunId(uuid(13))),
            next: None,
        },
        RunStep::Due {
            key: key.clone(),
            due: due.clone(),
            start: Err(SkipReason::Overlap { run: 4 }),
            next: Some(due),
        },
        RunStep::Deploy {
            key: key.clone(),
            release: 2,
            id: RunId(uuid(14)),
        },
        RunStep::Begin {
            key: key.clone(),
            number: 3,
        },
        RunStep::Done {
            key: key.clone(),
            number: 3,
            alloc,
        },
        RunStep::AttemptFailed {
            key: key.clone(),
            number: 3,
            alloc,
            retry_at: Some(Timestamp(8)),
        },
        RunStep::End {
            key,
            number: 3,
            phase: RunPhase::Failed,
            reason: Some(Reason::TimedOut {
                after: Span::secs(1),
            }),
        },
    ]
}

fn provenance() -> ArtifactProvenance {
    ArtifactProvenance {
        source: Digest([8; 32]),
        plan: Digest([9; 32]),
        tools: BTreeMap::from([("python".into(), "3.11.2".into())]),
        layers: vec![],
    }
}

fn quota_key() -> QuotaKey {
    QuotaKey {
        project: key().project,
        environment: Some(key().environment),
    }
}

pub fn environment_rules() -> EnvironmentRules {
    EnvironmentRules {
        description: "what customers see".into(),
        require_login: false,
        login_exempt: vec![],
        initial_variables: Default::default(),
        initial_build_variables: Default::default(),
        defaults: ResourceDefaults {
            cpu: Some(Millicores(100)),
            cpu_request: None,
            memory_request: None,
            memory_limit: Some(Bytes::mib(64)),
        },
        maximum: ResourceMaximum {
            cpu: None,
            memory: Some(Bytes::mib(4096)),
            replicas: Some(9),
        },
        protected: true,
        approve_within: Span::secs(3600),
        windows: vec!["0 18 * * 5 for 62h in Europe/Berlin".parse().unwrap()],
        frozen: Some(FrozenUntil {
            until: Timestamp(99),
            why: Some("holidays".into()),
        }),
    }
}

fn secret_key() -> SecretKey {
    let VolumeKey {
        project,
        environment,
        ..
    } = volume_key();
    SecretKey {
        scope: SecretScope {
            project,
            environment,
        },
        name: "DATABASE_URL".into(),
    }
}

pub fn vault() -> WrappedDataKey {
    WrappedDataKey {
        id: vec![5; 16],
        key_sealed: vec![6; 73],
        root_key: vec![],
    }
}

fn begin_volume_move(from: NodeId) -> Command {
    let id = optimus_common::RunId(uuid(8));
    let row = optimus_core::state::VolumeMove {
        id,
        volumes: vec![volume_key().name],
        from,
        to: NodeId(uuid(9)),
        source: optimus_api_types::v1::VolumeSource::Backup,
        phase: optimus_api_types::v1::VolumeMovePhase::Stopping,
        restores: vec![(key(), restore_until())],
        run: None,
        earlier_runs: vec![],
        data_loss: Some("later changes".into()),
        started_at: Timestamp(1),
        since: Timestamp(1),
        deadline: Timestamp(9),
        result: String::new(),
        failover: None,
    };
    Command::MoveVolume {
        key: volume_key(),
        id,
        step: optimus_core::state::VolumeMoveStep::Begin(Box::new(row)),
    }
}

fn set_alert_rule() -> Command {
    let spec = serde_json::json!({"metric": "latency_p95", "above": 500, "for": "5m", "severity": "critical", "next_step": "call"});
    let scope = optimus_api_types::alerts::AlertScope::of_workload(&key());
    let spec = serde_json::from_value(spec).unwrap();
    Command::Alerts(optimus_core::state::AlertChange::SetRule {
        scope,
        name: Name::new("slow").unwrap(),
        spec,
    })
}

fn silence_alerts() -> Command {
    let silence = serde_json::json!({
        "id": "0a1b", "rule": "node-down", "scope": {"nodes": true}, "node": "host-1", "comment": "new disk", "created_by": "user ana",
        "created_at": Timestamp(1), "ends_at": Timestamp(9),
    });
    Command::Alerts(optimus_core::state::AlertChange::Silence(
        serde_json::from_value(silence).unwrap(),
    ))
}

fn alerts_evaluated(node: NodeId) -> Command {
    use optimus_core::state::{AlertChange, AlertKey, AlertStep, AlertSubject};
    let alert = serde_json::json!({
        "id": "2c3d", "rule": "slow", "severity": "warning", "state": "firing", "subject": "shop/prod/web", "project": "shop",
        "environment": "prod", "workload": "web", "node": "host-1", "group": "node/host-1", "summary": "slow", "next_step": "call",
        "console_path": "/alerts?id=2c3d", "started_at": Timestamp(1), "fired_at": Timestamp(5),
    });
    let alert_key = |subject| AlertKey {
        subject,
        rule: Name::new("slow").unwrap(),
    };
    let steps = vec![
        AlertStep::Set(
            alert_key(AlertSubject::Workload(key())),
            serde_json::from_value(alert).unwrap(),
        ),
        AlertStep::End(alert_key(AlertSubject::Node(node))),
        AlertStep::End(alert_key(AlertSubject::Cluster)),
    ];
    Command::Alerts(AlertChange::Evaluated { after: 3, steps })
}

pub fn volume_key() -> VolumeKey {
    VolumeKey {
        project: key().project,
        environment: key().environment,
        name: Name::new("data").unwrap(),
    }
}

fn server() -> ServerFacts {
    ServerFacts {
        name: "host-1".into(),
        address: "10.0.0.1:7444".into(),
        api: "10.0.0.1:7443".into(),
        version: "0.1.0".into(),
        level: 2,
    }
}

fn receiver_with_topics() -> ReceiverChange {
    let mut change = receiver(false);
    if let ReceiverChange::Set { topics, .. } = &mut change {
        topics.announce = optimus_common::model::alerts::Announcement::ALL.into();
        topics.skip_previews = true;
    }
    change
}

fn receiver(include_logs: bool) -> ReceiverChange {
    let settings = ReceiverSettings {
        kind: ReceiverKind::Email,
        route: ReceiverRoute {
            projects: vec![Name::new("shop").unwrap()],
            ..ReceiverRoute::default()
        },
        group_wait: Some(Span::secs(10)),
        from: Some("optimus@example.com".into()),
        to: vec!["ops@example.com".into()],
        interval: Some(Span::secs(60)),
        console_url: Some("https://optimus.example.com".into()),
        include_logs,
    };
    ReceiverChange::Set {
        name: Name::new("ops").unwrap(),
        sealed: Arc::new(SecretVersion {
            number: 1,
            sealed: vec![1, 2],
            created_at: Timestamp(5),
        }),
        host: "mail.example.com".into(),
        settings: Box::new(settings),
        topics: Default::default(),
        data_key: WrappedDataKey {
            id: vec![3],
            key_sealed: vec![4],
            root_key: vec![],
        },
    }
}

fn otlp() -> optimus_core::state::OtlpChange {
    let export = optimus_api_types::otlp::OtlpExport {
        url: "https://otlp.example.com".into(),
        header_names: vec!["api-key".into()],
        logs: true,
        metrics: false,
        delta: true,
        only: vec!["shop/prod".parse().unwrap()],
        changed_at: Timestamp(5),
    };
    let headers = Some(Arc::new(SecretVersion {
        number: 1,
        sealed: vec![1, 2],
        created_at: Timestamp(5),
    }));
    optimus_core::state::OtlpChange::Set {
        export,
        headers,
        data_key: Some(WrappedDataKey {
            id: vec![3],
            key_sealed: vec![4],
            root_key: vec![],
        }),
    }
}

fn webhook(include_logs: bool) -> WebhookChange {
    let hook = Webhook {
        sealed: Arc::new(SecretVersion {
            number: 1,
            sealed: vec![1, 2],
            created_at: Timestamp(5),
        }),
        host: "hooks.example.com".into(),
        format: WebhookFormat::Text,
        filter: "kind = node_down".into(),
        include_logs,
        revision: 0,
        changed_at: Timestamp(5),
        cursor: (0, 0),
        last_delivered_at: None,
        failing: None,
        dropped: None,
    };
    WebhookChange::Set {
        name: Name::new("chat").unwrap(),
        hook,
        data_key: Some(WrappedDataKey {
            id: vec![3],
            key_sealed: vec![4],
            root_key: vec![],
        }),
    }
}

/// Returns every sample command with the name of its golden file.
pub fn all_commands() -> impl Iterator<Item = (&'static str, Command)> {
    commands()
        .into_iter()
        .chain(ingress_commands())
        .chain(pair_commands())
        .chain(upgrade_commands())
        .chain(stack_commands())
        .chain(crate::golden_pipelines::commands())
        .chain(crate::golden_changes::commands())
}

pub fn messages() -> Vec<(&'static str, Message)> {
    let alloc = DesiredAlloc {
        id: AllocId(uuid(7)),
        key: key(),
        index: 1,
        release: 2,
        run: true,
        ports: vec![("http".into(), 20_001)],
        spec: Blob::encode(&full_spec()),
    };
    vec![
        (
            "hello",
            Hello {
                versions: (1, 1),
                node: NodeId(uuid(1)),
                generation: 5,
                facts: Blob::encode(&facts()),
            }
            .into(),
        ),
        (
            "welcome",
            Welcome {
                version: 1,
                cluster: ClusterId(uuid(2)),
                heartbeat: Span::secs(1),
            }
            .into(),
        ),
        (
            "refused",
            PeerRejection {
                code: "OPT-1201".into(),
                message: "used up".into(),
            }
            .into(),
        ),
        (
            "desired",
            DesiredSetFrame {
                generation: 300,
                allocs: vec![alloc.clone()],
            }
            .into(),
        ),
        (
            "desired_change",
            DesiredSetDelta {
                generation: 301,
                allocs: vec![alloc],
                gone: vec![AllocId(uuid(8))],
            }
            .into(),
        ),
        (
            "report",
            Report {
                generation: 300,
                statuses: vec![Blob::encode(&status())],
                gone: vec![AllocId(uuid(8))],
            }
            .into(),
        ),
        ("ping", Ping { n: 300 }.into()),
        ("pong", Pong { n: 70_000 }.into()),
        (
            "join_request",
            JoinRequest {
                versions: (1, 1),
                token_id: "t".into(),
                secret: "s".into(),
                csr: vec![1],
                name: "host-1".into(),
            }
            .into(),
        ),
        (
            "join_answer",
            JoinResponse {
                cluster: ClusterId(uuid(2)),
                node: NodeId(uuid(1)),
                certificate: vec![1],
                ca: vec![2],
            }
            .into(),
        ),
        (
            "log_request",
            LogRequest {
                alloc: AllocId(uuid(7)),
                since: Some(Timestamp(5)),
                tail: Some(10),
                follow: true,
                grep: None,
            }
            .into(),
        ),
        (
            "log_chunk",
            LogChunk {
                lines: vec![LogLine {
                    at: Timestamp(5),
                    stderr: true,
                    text: "boom".into(),
                }],
            }
            .into(),
        ),
        (
            "attach",
            Attach {
                alloc: AllocId(uuid(7)),
                request: Blob::encode(&AttachRequest::Forward { port: 80 }),
            }
            .into(),
        ),
        (
            "piece",
            StreamChunk {
                channel: 1,
                bytes: vec![1, 2, 255],
            }
            .into(),
        ),
        (
            "fetch",
            PrefetchRequestFrame {
                spec: Blob::encode(&full_spec()),
            }
            .into(),
        ),
        (
            "log_pull_request",
            optimus_common::protocol::LogPullRequest {
                cursors: vec![optimus_common::protocol::LogPullCursor {
                    log: AllocId(uuid::Uuid::from_u128(7)),
                    next: optimus_common::protocol::LogPosition {
                        attempt: 1,
                        segment: 2,
                        offset: 300,
                    },
                    is_complete: false,
                }],
                subset: Blob::encode(&None::<optimus_common::protocol::LogSubset>),
            }
            .into(),
        ),
        (
            "log_pull_response",
            optimus_common::protocol::LogPullResponse {
                batch: optimus_common::codec::to_msgpack(
                    &optimus_common::protocol::LogBatch::default(),
                ),
            }
            .into(),
        ),
        (
            "image_request",
            optimus_common::protocol::ImageRequest {
                spec: Blob::encode(&full_spec()),
            }
            .into(),
        ),
        (
            "image_response",
            optimus_common::protocol::ImageResponse {
                inspection: Blob::encode(&optimus_common::protocol::ImageInspection::Pulling),
            }
            .into(),
        ),
        (
            "fetched",
            PrefetchResponseFrame {
                error: Some("no such image".into()),
            }
            .into(),
        ),
        (
            "facts_now",
            FingerprintUpdate {
                facts: Blob::encode(&facts()),
            }
            .into(),
        ),
        ("renew_request", RenewRequest { csr: vec![1] }.into()),
        (
            "servers",
            ServerList {
                addresses: vec!["10.0.0.1:7443".into(), "b.example:7443".into()],
            }
            .into(),
        ),
        (
            "trust",
            TrustBundle {
                progress: 5,
                roots: vec![vec![1], vec![2, 3]],
            }
            .into(),
        ),
        (
            "trusting",
            TrustBundleAck {
                roots: vec![[1; 32]],
                signer: [1; 32],
            }
            .into(),
        ),
        (
            "artifact_request",
            ArtifactRequest {
                digest: Digest([7; 32]),
                offset: 70_000,
            }
            .into(),
        ),
        (
            "artifact_head",
            ArtifactHead {
                size: Bytes(70_000),
                built: true,
            }
            .into(),
        ),
        (
            "clock_pong",
            ClockPong {
                n: 300,
                at: Timestamp(70_000),
            }
            .into(),
        ),
        (
            "backup_order",
            BackupRequestFrame {
                request: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "backup_word",
            BackupEventFrame {
                event: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "repository_open",
            RepositoryOpen {
                workload: key(),
                run: RunId(uuid(16)),
                to: "node:backup-1".into(),
            }
            .into(),
        ),
        (
            "repository_serve",
            RepositoryServe {
                project: key().project,
                environment: key().environment,
            }
            .into(),
        ),
        ("repository_ready", RepositoryReady {}.into()),
        (
            "volume_erase",
            VolumeDeleteRequest {
                project: key().project,
                environment: key().environment,
                name: Name::new("data").unwrap(),
            }
            .into(),
        ),
        (
            "disk_request",
            DiskRequest {
                task: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "disk_response",
            DiskResponse {
                usage: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "host_security_request",
            optimus_common::protocol::HostSecurityRequest {}.into(),
        ),
        (
            "host_security_response",
            optimus_common::protocol::HostSecurityResponse {
                report: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "volume_erased",
            VolumeDeleteResponse {
                error: Some("another run has it".into()),
            }
            .into(),
        ),
        (
            "services",
            ServiceList {
                services: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "otlp_settings",
            OtlpSettingsFrame {
                index: 300,
                settings: Some(Blob::encode(&7)),
            }
            .into(),
        ),
        ("otlp_status_request", OtlpStatusRequest {}.into()),
        (
            "otlp_status_response",
            OtlpStatusResponse {
                progress: Blob::encode(&7),
            }
            .into(),
        ),
        ("lease_ask", LeaseRequest { at: 70_000 }.into()),
        ("lease_grant", LeaseGrant { at: 70_000 }.into()),
        ("log_search", {
            let request = LogRequest {
                alloc: AllocId(uuid(7)),
                since: None,
                tail: Some(10),
                follow: false,
                grep: None,
            };
            LogSearch {
                request,
                grep: "time(d )?out".into(),
            }
            .into()
        }),
        (
            "build_order",
            BuildRequestFrame {
                request: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "build_word",
            BuildUpdateFrame {
                update: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "build_log_request",
            BuildLogRequest {
                build: BuildId(uuid(7)),
                tail: Some(10),
                follow: true,
            }
            .into(),
        ),
        (
            "artifact_offer",
            ArtifactOffer {
                build: BuildId(uuid(7)),
                digest: Digest([7; 32]),
                size: Bytes(70_000),
            }
            .into(),
        ),
        (
            "layered_offer",
            optimus_common::protocol::LayeredOffer {
                offer: ArtifactOffer {
                    build: BuildId(uuid(7)),
                    digest: Digest([7; 32]),
                    size: Bytes(70_000),
                },
                layers: vec![Digest([5; 32]), Digest([6; 32])],
            }
            .into(),
        ),
        (
            "layered_request",
            optimus_common::artifact::LayeredRequest {
                request: ArtifactRequest {
                    digest: Digest([7; 32]),
                    offset: 70_000,
                },
                was_damaged: true,
            }
            .into(),
        ),
        (
            "layer_list",
            optimus_common::artifact::LayerList {
                layers: vec![Digest([5; 32]), Digest([6; 32])],
            }
            .into(),
        ),
        ("artifact_wanted", ArtifactAccept { offset: 70_000 }.into()),
        ("artifact_taken", ArtifactAck {}.into()),
        (
            "renew_answer",
            RenewResponse {
                certificate: vec![1],
                ca: vec![2],
            }
            .into(),
        ),
        (
            "server_join_request",
            ServerJoinRequest {
                versions: (1, 1),
                token_id: "t".into(),
                secret: "s".into(),
                csr: vec![1],
                server: Blob::encode(&server()),
            }
            .into(),
        ),
        (
            "server_join_answer",
            ServerJoinResponse {
                server: 7,
                cluster: Blob::encode(&1),
                root_key: vec![1, 2],
                admin_token: "a".into(),
                servers: Blob::encode(&Vec::<u8>::new()),
            }
            .into(),
        ),
        ("usage_report", {
            let change = |value| StatChange { metric: 3, value };
            UsageReport {
                at: Timestamp(5),
                host: vec![change(Some(70_000))],
                allocs: vec![AllocUsage {
                    alloc: AllocId(uuid(7)),
                    changes: vec![change(None)],
                }],
                gone: vec![AllocId(uuid(8))],
            }
            .into()
        }),
        (
            "usage_interval",
            UsageInterval {
                every: Span::secs(5),
            }
            .into(),
        ),
        (
            "history_request",
            HistoryRequest {
                alloc: Some(AllocId(uuid(7))),
                metrics: vec![1, 3],
                from: Timestamp(5),
                to: Timestamp(70_000),
                step: Span::secs(10),
            }
            .into(),
        ),
        (
            "history_response",
            HistoryResponse {
                series: vec![vec![
                    None,
                    Some(Point {
                        mean: 300,
                        max: 70_000,
                    }),
                ]],
            }
            .into(),
        ),
        (
            "routing",
            RoutingFrame {
                update: Blob::encode(&7),
                more: true,
            }
            .into(),
        ),
        (
            "proxy_report",
            ProxyReportFrame {
                report: Blob::encode(&7),
            }
            .into(),
        ),
        (
            "scrape_request",
            ScrapeRequest {
                allocs: vec![AllocId(uuid(7))],
                with_samples: true,
            }
            .into(),
        ),
        ("scrape", {
            let mut parser = exposition::Parser::new(10);
            parser
                .feed(b"# HELP hits Requests.\n# TYPE hits counter\nhits{path=\"/\"} 2.5\n")
                .unwrap();
            Scrape {
                alloc: AllocId(uuid(7)),
                at: Timestamp(5),
                took: Span(7),
                series: 300,
                error: Some(ScrapeError::new("too_large", "the page is too large")),
                families: parser.finish().unwrap(),
            }
            .into()
        }),
    ]
}

/// Reads a golden file. If it is missing and `UPDATE_EXPECT` is set, creates it from `fresh` first.
fn golden(dir: &Path, name: &str, fresh: &[u8]) -> Vec<u8> {
    let path = dir.join(format!("{name}.bin"));
    if !path.exists() && std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::create_dir_all(dir).unwrap();
        fs::write(&path, fresh).unwrap();
    }
    fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}; UPDATE_EXPECT=1 makes it", path.display()))
}

#[test]
fn every_command_of_v1_still_decodes() {
    let dir = repo_root().join("tests/golden/commands-v1");
    for (name, command) in all_commands() {
        let proposal = Proposal {
            at: Timestamp(1_000),
            request: Some((RequestId(uuid(6)), vec![1, 2, 3])),
            command,
        };
        let bytes = golden(&dir, name, &codec::to_msgpack(&proposal));
        assert_eq!(
            codec::from_msgpack::<Proposal>(&bytes).unwrap(),
            proposal,
            "{name}"
        );
    }
}

#[test]
fn every_frame_of_v1_still_decodes() {
    let dir = repo_root().join("tests/golden/frames-v1");
    for (name, message) in messages() {
        let bytes = golden(&dir, name, &message.encode());
        let (kind, version, length) =
            codec::frame_head(bytes[..FRAME_HEAD].try_into().unwrap()).unwrap();
        assert_eq!(length, bytes.len() - FRAME_HEAD, "{name}");
        assert_eq!(
            Message::decode(kind, version, &bytes[FRAME_HEAD..]).unwrap(),
            message,
            "{name}"
        );
    }
}

#[test]
fn a_snapshot_of_v1_still_opens() {
    let mut state = State::default();
    let kept = commands().into_iter().filter(|(name, _)| {
        ![
            "revoke_token",
            "node_down",
            "stop_workload",
            "remove_workload",
        ]
        .contains(name)
    });
    for (n, (_, command)) in kept.enumerate() {
        state.apply(
            n as u64 + 1,
            Proposal {
                at: Timestamp(n as u64),
                request: None,
                command,
            },
        );
    }
    let bytes = golden(
        &repo_root().join("tests/golden/snapshots-v1"),
        "state",
        &state.to_bytes(),
    );
    let opened = State::from_bytes(&bytes).unwrap();
    assert_eq!(
        (
            opened.nodes.len(),
            opened.workloads.len(),
            opened.allocs.len(),
            opened.deployments.len()
        ),
        (1, 1, 1, 1)
    );
    assert!(opened.cluster.is_some() && !opened.events.is_empty());
}
