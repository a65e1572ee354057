//! Samples for the golden files: the variants of the nested command enums, and the settings that raise a command's level.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::alerts::AlertScope;
use optimus_common::model::autoscaling::ScaleHold;
use optimus_common::model::council::{CouncilSubject, HealingPolicyRequest};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{
    AllocId, DeploymentId, InvitationId, KeyId, Millicores, Name, NodeId, Reason, RunId, SessionId,
    Span, Timestamp, UserName,
};
use optimus_core::access::Scope;
use optimus_core::state::access::{
    ApiKey, IdentityProviderRow, Invitation, PasswordHash, Session, SigningKey,
};
use optimus_core::state::*;

use crate::golden::{environment_rules, key, spec_of, uuid, vault, volume_key};

type Samples = Vec<(&'static str, Command)>;

pub fn commands() -> impl Iterator<Item = (&'static str, Command)> {
    [
        access(),
        alerts(),
        backups(),
        council(),
        deploys(),
        deployments(),
        ingress(),
        nodes(),
        others(),
        two_factor(),
        volume_moves(),
    ]
    .into_iter()
    .flatten()
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn environment() -> EnvironmentKey {
    EnvironmentKey {
        project: key().project,
        environment: key().environment,
    }
}

fn wrap<T, const N: usize>(
    command: impl Fn(T) -> Command,
    parts: [(&'static str, T); N],
) -> Samples {
    parts
        .into_iter()
        .map(|(name, part)| (name, command(part)))
        .collect()
}

fn access() -> Samples {
    use AccessChange::*;
    let user = || UserName::new("ana").unwrap();
    let scope = || Scope::Environment(name("shop"), name("prod"));
    let texts = |text: &str| BTreeSet::from([text.to_owned()]);
    let key_id = KeyId(uuid(20));
    let session_id = SessionId(uuid(21));
    let invitation_id = InvitationId(uuid(22));
    let password = || {
        Some(PasswordHash {
            memory_kib: 64,
            passes: 2,
            lanes: 1,
            salt: vec![1],
            hash: vec![2],
        })
    };
    let binding = |subject| Binding {
        subject,
        scope: scope(),
        role: name("releaser"),
    };
    let api_key = ApiKey {
        user: user(),
        label: "ci".into(),
        secret_hash: vec![3],
        permissions: Some(texts("view")),
        scopes: vec![scope()],
        networks: vec!["10.0.0.0/8".parse().unwrap()],
        created_at: Timestamp(1),
        expires_at: Some(Timestamp(9)),
        used_at: Some(Timestamp(5)),
    };
    let session = || Session {
        user: user(),
        browser: true,
        family_hash: vec![4],
        secret_hash: vec![5],
        previous_secret: Some((vec![6], Timestamp(2))),
        created_at: Timestamp(1),
        used_at: Timestamp(5),
        expires_at: Timestamp(9),
        max_expires_at: Some(Timestamp(99)),
        address: "10.0.0.1".into(),
        client: "Firefox".into(),
    };
    let signing_key = |id: &str| SigningKey {
        id: id.into(),
        public: vec![7],
        seed_sealed: vec![8],
        created_at: Timestamp(1),
    };
    let provider = IdentityProviderRow {
        label: "Company".into(),
        issuer: "https://id.example.com".into(),
        client_id: "optimus".into(),
        secret: Some(Arc::new(SecretVersion {
            number: 1,
            sealed: vec![1, 2],
            created_at: Timestamp(5),
        })),
        scopes: texts("email"),
        name_claim: "email".into(),
        groups_claim: "groups".into(),
        require: BTreeMap::from([("hd".into(), "example.com".into())]),
        ca_pem: Some("pem".into()),
        acts_as: Some(user()),
        changed_at: Timestamp(5),
    };
    let invitation = Invitation {
        role: name("releaser"),
        scope: scope(),
        note: Some("welcome".into()),
        secret_hash: vec![9],
        inviter: Some(user()),
        inviter_key: Some(key_id),
        allows_sign_up: true,
        created_at: Timestamp(1),
        expires_at: Timestamp(9),
    };
    wrap(
        Command::Access,
        [
            ("access_remove_user", RemoveUser { name: user() }),
            (
                "access_set_user",
                SetUser {
                    name: user(),
                    password: password(),
                    disabled: Some(true),
                    keep: Some(session_id),
                },
            ),
            (
                "access_set_role",
                SetRole {
                    name: name("releaser"),
                    permissions: texts("deploy"),
                },
            ),
            (
                "access_remove_role",
                RemoveRole {
                    name: name("releaser"),
                },
            ),
            ("access_bind", Bind(binding(Subject::User(user())))),
            (
                "access_unbind",
                Unbind(binding(Subject::Group("ops".into()))),
            ),
            (
                "access_add_key",
                AddKey {
                    id: key_id,
                    key: api_key,
                },
            ),
            ("access_remove_key", RemoveKey { id: key_id }),
            (
                "access_open_session",
                OpenSession {
                    id: session_id,
                    session: session(),
                },
            ),
            (
                "access_refresh",
                Refresh {
                    id: session_id,
                    family: vec![4],
                    presented: vec![5],
                    next: vec![6],
                    expires_at: Timestamp(9),
                },
            ),
            ("access_end_session", EndSession { id: session_id }),
            (
                "access_end_admin_session",
                EndAdminSession {
                    id: session_id,
                    expires_at: Timestamp(9),
                },
            ),
            (
                "access_used",
                Used {
                    keys: vec![key_id],
                    sessions: vec![session_id],
                },
            ),
            (
                "access_add_signing_key",
                AddSigningKey {
                    key: signing_key("b"),
                    after: Some("a".into()),
                    for_workload_identity: true,
                },
            ),
            (
                "access_set_federated_user",
                SetFederatedUser {
                    name: user(),
                    issuer: "https://id.example.com".into(),
                    subject: "42".into(),
                    groups: texts("ops"),
                },
            ),
            (
                "access_set_provider",
                SetProvider {
                    name: name("company"),
                    provider,
                    data_key: Some(vault()),
                },
            ),
            (
                "access_remove_provider",
                RemoveProvider {
                    name: name("company"),
                },
            ),
            (
                "access_approve_login",
                ApproveLogin {
                    hash: vec![1],
                    user: user(),
                },
            ),
            (
                "access_open_approved_session",
                OpenApprovedSession {
                    hash: vec![1],
                    id: session_id,
                    session: session(),
                },
            ),
            (
                "access_replace_signing_keys",
                ReplaceSigningKeys {
                    key: signing_key("c"),
                    identity_key: signing_key("d"),
                },
            ),
            (
                "access_set_issuer",
                SetIssuer {
                    url: Some("https://optimus.example.com".into()),
                },
            ),
            (
                "access_invite",
                Invite {
                    id: invitation_id,
                    invitation,
                },
            ),
            (
                "access_revoke_invitation",
                RevokeInvitation { id: invitation_id },
            ),
            (
                "access_accept_invitation",
                AcceptInvitation {
                    id: invitation_id,
                    user: user(),
                    password: password(),
                },
            ),
        ],
    )
}

fn two_factor() -> Samples {
    use optimus_core::state::two_factor::CodeMatch;
    use optimus_core::state::two_factor::TwoFactorChange::*;
    let user = || UserName::new("ana").unwrap();
    let use_code = |code| UseCode { user: user(), code };
    wrap(
        |change| Command::Access(AccessChange::TwoFactor(change)),
        [
            (
                "two_factor_enable",
                Enable {
                    user: user(),
                    sealed_secret: vec![1, 2],
                    data_key: vault(),
                    step: 7,
                    recovery_hashes: vec![vec![3]],
                },
            ),
            ("two_factor_use_step", use_code(CodeMatch::Step(8))),
            (
                "two_factor_use_recovery",
                use_code(CodeMatch::Recovery(vec![3])),
            ),
            ("two_factor_use_wrong", use_code(CodeMatch::Wrong)),
            (
                "two_factor_replace_recovery_codes",
                ReplaceRecoveryCodes {
                    user: user(),
                    recovery_hashes: vec![vec![4]],
                },
            ),
            (
                "two_factor_remove",
                Remove {
                    user: user(),
                    keep: Some(SessionId(uuid(1))),
                },
            ),
            ("two_factor_require", SetRequired(true)),
        ],
    )
}

fn alerts() -> Samples {
    use AlertChange::*;
    let scope = || AlertScope::of_workload(&key());
    let rule = serde_json::json!({"condition": "job_failed", "for": "5m", "severity": "warning"});
    let repository = AlertKey {
        subject: AlertSubject::Repository(name("shop")),
        rule: name("failing"),
    };
    wrap(
        Command::Alerts,
        [
            (
                "set_alert_rule_job_failed",
                SetRule {
                    scope: scope(),
                    name: name("failing"),
                    spec: serde_json::from_value(rule).unwrap(),
                },
            ),
            (
                "set_alert_rule_search",
                SetRule {
                    scope: scope(),
                    name: name("errors"),
                    spec: serde_json::from_value(serde_json::json!({ "search": "@level:error", "above": 5, "window": "10m" })).unwrap(),
                },
            ),
            (
                "remove_alert_rule",
                RemoveRule {
                    scope: scope(),
                    name: name("slow"),
                },
            ),
            ("unsilence_alerts", Unsilence { id: "0a1b".into() }),
            ("acknowledge_alert", Acknowledge { id: "2c3d".into() }),
            (
                "alerts_evaluated_repository",
                Evaluated {
                    after: 3,
                    steps: vec![AlertStep::End(repository)],
                },
            ),
        ],
    )
}

fn backups() -> Samples {
    use BackupTask::*;
    let node = NodeId(uuid(1));
    let to = || "node:backup-1".to_owned();
    let request = |task| Command::Backup {
        key: key(),
        step: BackupStep::Request {
            id: RunId(uuid(16)),
            task,
            trigger: Trigger::Schedule,
        },
    };
    wrap(
        request,
        [
            ("backup_ask_backup", Backup),
            (
                "backup_ask_directories",
                BackupDirectories {
                    node,
                    directories: vec!["/srv/shop".into()],
                },
            ),
            (
                "backup_ask_check",
                Check {
                    part: Some((1, 4)),
                    secondary_destination: Some(to()),
                },
            ),
            (
                "backup_ask_forget",
                Forget {
                    snapshots: vec!["0a1b".into()],
                    secondary_destination: Some(to()),
                },
            ),
            ("backup_ask_copy", Copy { to: to() }),
            (
                "backup_ask_transfer",
                Transfer {
                    node,
                    volumes: vec![name("data")],
                    to: to(),
                },
            ),
        ],
    )
}

fn council() -> Samples {
    use CouncilChange::*;
    let id = || (CouncilSubject::Workload(key()), 3);
    let policy = HealingPolicyRequest {
        modes: serde_json::from_value(serde_json::json!({"raise_memory": "auto"})).unwrap(),
        watch: Some(Span::secs(3600)),
    };
    wrap(
        Command::Council,
        [
            (
                "council_record",
                Record {
                    found: vec![],
                    withdrawn: vec![id()],
                },
            ),
            (
                "council_snooze",
                Snooze {
                    key: id(),
                    until: Timestamp(9),
                },
            ),
            (
                "council_dismiss",
                Dismiss {
                    key: id(),
                    reason: Some("expected".into()),
                },
            ),
            (
                "council_conclude",
                Conclude {
                    key: id(),
                    outcome: Outcome::Failed,
                    detail: "still crashing".into(),
                    deployment: DeploymentId(uuid(3)),
                },
            ),
            (
                "council_set_policy",
                SetPolicy {
                    environment: environment(),
                    change: policy,
                },
            ),
            ("council_set_paused", SetPaused(true)),
        ],
    )
}

/// Returns a deploy for each setting of a project file that raises the level.
fn deploys() -> Samples {
    let item = |settings: &str| DeployItem {
        key: key(),
        spec: Arc::new(spec_of(&format!(
            "name = \"web\"\nrun = [\"serve\"]\n{settings}"
        ))),
        source: None,
        deployment: DeploymentId(uuid(3)),
        file: None,
        provenance: Default::default(),
    };
    let deploy = |settings| Command::Deploy {
        items: vec![item(settings)],
    };
    let mut samples = wrap(
        deploy,
        [
            ("deploy_constraints", "constraints = ['label.zone = a']"),
            ("deploy_backup", "volumes = ['data']\nbackup = '0 3 * * *'"),
            ("deploy_expose", "expose = 8000"),
            ("deploy_autoscale", "replicas = '2..10'"),
            (
                "deploy_alerts",
                "alerts.slow = { metric = 'latency_p95', above = 500 }",
            ),
            (
                "deploy_ulimits",
                "image = 'nginx'\ncontainer.ulimits.nofile = 1024",
            ),
            (
                "deploy_build_secrets",
                "memory = '128M'\nbuild = { steps = 'make', secrets = ['TOKEN'] }",
            ),
            (
                "deploy_compose",
                "image = 'nginx'\ncontainer.shm_size = '64M'",
            ),
            (
                "deploy_shared_network",
                "image = 'nginx'\ncontainer.network = 'service:vpn'",
            ),
            (
                "deploy_shared_paths",
                "image = 'nginx'\ncontainer.shared_paths = ['/mnt/nfs']",
            ),
            (
                "deploy_host_root",
                "image = 'nginx'\ncontainer.host_root = true",
            ),
            (
                "deploy_inline_dockerfile",
                "memory = '128M'\nbuild.dockerfile_inline = 'FROM nginx'",
            ),
            ("deploy_cpu_range", "cpu = '0.1..2'"),
            (
                "deploy_generated_secret",
                "secrets = ['KEY']\nsecret.KEY.generate = 32",
            ),
            (
                "deploy_failover",
                "volumes = ['data']\nexclusive = true\n\
         backup = { schedule = '0 * * * *', to = 'node:backup-1', rpo = '2h', failover_after = '2m' }",
            ),
            (
                "deploy_private_site",
                "expose = { http = 8000 }\ningress.auth = 'login'",
            ),
            (
                "deploy_problem_alert",
                "alerts.down = { condition = 'replicas_not_ready' }",
            ),
            (
                "deploy_search_alert",
                "alerts.errors = { search = '@level:error', above = 5, window = '10m' }",
            ),
            (
                "deploy_site_settings",
                "expose = { http = 8000 }\ningress.compress = true",
            ),
        ],
    );
    let from_file = DeployItem {
        file: Some("optimus.toml".into()),
        ..item("")
    };
    // The newest setting decides, whichever workload has it and however the command is wrapped.
    let mixed = Command::DeployIf {
        rehearsal: Default::default(),
        items: vec![
            from_file.clone(),
            item("cpu = '0.1..2'"),
            item("expose = 8000"),
        ],
        revision: 41,
    };
    samples.extend([
        (
            "deploy_project_file",
            Command::Deploy {
                items: vec![from_file],
            },
        ),
        ("deploy_if_mixed", mixed.clone()),
        ("batch_deploy", Command::Batch(vec![mixed])),
    ]);
    samples
}

fn deployments() -> Samples {
    use DeploymentAction::*;
    let id = DeploymentId(uuid(3));
    let control = |action| Command::ControlDeployment {
        key: key(),
        action,
        reason: None,
        deployment: id,
    };
    let plan = |step| {
        Command::Plan(Plan {
            deployments: vec![step],
            ..Plan::default()
        })
    };
    let enter = |excused| DeploymentStep::EnterPhase {
        id,
        from: DeploymentPhase::Baking,
        to: DeploymentPhase::Health,
        step: 1,
        weight: Some(10),
        excused,
    };
    let mut samples = wrap(
        control,
        [
            ("steer_promote", Promote),
            ("steer_pause", Pause),
            ("steer_resume", Resume),
            ("steer_abort", Abort),
            ("steer_retry", Retry),
            ("steer_roll_back_code", RollBackCode { to: Some(1) }),
            ("steer_roll_back_deploy", RollBackDeploy { code_only: true }),
            ("steer_reject", Reject { release: 2 }),
            ("steer_accept_breaking", AcceptBreaking),
            ("steer_repeat_held", RepeatHeld),
        ],
    );
    samples.extend(wrap(
        plan,
        [
            ("plan_enter", enter(false)),
            ("plan_enter_excused", enter(true)),
            ("plan_promote", DeploymentStep::Promote { id }),
            ("plan_back_up", DeploymentStep::BackUp { id }),
            (
                "plan_visited",
                DeploymentStep::Visited {
                    id,
                    visit: optimus_common::first_answer::Visit::Refused { status: 400 },
                },
            ),
            ("plan_build", DeploymentStep::Build { id }),
            (
                "plan_judge",
                DeploymentStep::Judge {
                    key: key(),
                    release: 2,
                    finding: optimus_core::state::ReleaseFinding::WatchEnded {
                        has_errors: true,
                        period: None,
                    },
                },
            ),
            (
                "plan_judge_degraded",
                DeploymentStep::Judge {
                    key: key(),
                    release: 2,
                    finding: optimus_core::state::ReleaseFinding::Degraded(true),
                },
            ),
            (
                "plan_judge_ended_failure",
                DeploymentStep::Judge {
                    key: key(),
                    release: 2,
                    finding: optimus_core::state::ReleaseFinding::EndedFailure { baseline: 1 },
                },
            ),
            (
                "plan_judge_missed",
                DeploymentStep::Judge {
                    key: key(),
                    release: 2,
                    finding: optimus_core::state::ReleaseFinding::WatchMissed {
                        since: optimus_common::Timestamp(1_000),
                    },
                },
            ),
        ],
    ));
    samples
}

fn ingress() -> Samples {
    use IngressChange::*;
    let solver = DnsSolver {
        provider: DnsProvider::Rfc2136,
        endpoint: Some("ns.shop.test:53".into()),
        user: Some("acme".into()),
        algorithm: Some("hmac-sha256".into()),
        resolver: Some("10.0.0.53:53".into()),
        secret_sealed: Some(vec![1]),
    };
    let record = Arc::new(ChallengeRecord {
        host: "shop.test".into(),
        name: "_acme-challenge.shop.test".into(),
        value: "digest".into(),
        solver: solver.clone(),
        created_at: Timestamp(1),
    });
    let acme = AcmeSettings {
        dns: Some(Box::new(solver)),
        external_account: Some(Box::new(ExternalAccount {
            key_id: "shop".into(),
            key_sealed: vec![2],
        })),
        ..AcmeSettings::default()
    };
    let with_acme = IngressSettings {
        acme,
        ..IngressSettings::default()
    };
    wrap(
        Command::Ingress,
        [
            ("ingress_settings_acme", SetSettings(with_acme.clone())),
            (
                "ingress_settings_authority",
                SetSettings(IngressSettings {
                    reserved_ports: Some(BTreeSet::from([22])),
                    trusted_headers: vec!["x-real-ip".into()],
                    ..IngressSettings::default()
                }),
            ),
            (
                "ingress_settings_flat_urls",
                SetSettings(IngressSettings {
                    flat_urls: true,
                    certificate_budget: Some(40),
                    ..IngressSettings::default()
                }),
            ),
            (
                "ingress_settings_dns_records",
                SetSettings(IngressSettings {
                    dns_records: Box::new(optimus_core::state::DnsRecordSettings {
                        enabled: true,
                        names: BTreeSet::from(["shop.test".into()]),
                        excluded: BTreeSet::from(["apps.test".into()]),
                        adopted: BTreeSet::from(["shop.test".into()]),
                        custom_ttl: Some(30),
                    }),
                    ..IngressSettings::default()
                }),
            ),
            (
                "ingress_set_dns_record",
                SetDnsRecord {
                    name: "shop.test".into(),
                    record: Some(Box::new(optimus_core::state::DnsRecord {
                        is_owned: true,
                        addresses: ["192.0.2.1", "2001:db8::1"]
                            .map(|address| address.parse().unwrap())
                            .into(),
                        written_with: "0a1b".into(),
                        error: Some("refused".into()),
                        foreign: Some("192.0.2.8".into()),
                        drift: Some(optimus_core::state::DnsDrift {
                            at: Timestamp(9),
                            found: "192.0.2.9".into(),
                        }),
                    })),
                },
            ),
            (
                "ingress_set_dead_dns_targets",
                SetDeadDnsTargets([("shop.test".into(), [NodeId(uuid(1))].into())].into()),
            ),
            (
                "ingress_settings_dns_timeout",
                SetSettings(IngressSettings {
                    acme: AcmeSettings {
                        dns_timeout: Some(Span::secs(900)),
                        ..AcmeSettings::default()
                    },
                    ..IngressSettings::default()
                }),
            ),
            (
                "ingress_sealed_settings",
                SetSealedSettings {
                    settings: Box::new(with_acme),
                    data_key: vault(),
                },
            ),
            (
                "ingress_add_challenge_record",
                AddChallengeRecord(record.clone()),
            ),
            (
                "ingress_remove_challenge_record",
                RemoveChallengeRecord(record),
            ),
            (
                "ingress_suggest_renewal",
                SuggestRenewal {
                    host: "shop.test".into(),
                    fingerprint: "0a1b".into(),
                    at: Timestamp(9),
                },
            ),
        ],
    )
}

fn nodes() -> Samples {
    let change = |change| Command::ChangeNode {
        node: NodeId(uuid(1)),
        change,
    };
    wrap(
        change,
        [
            ("change_node_pool", NodeChange::Pool(Some(name("gpu")))),
            ("change_node_cordon", NodeChange::Cordon),
            ("change_node_uncordon", NodeChange::Uncordon),
            ("change_node_cancel_drain", NodeChange::CancelDrain),
        ],
    )
}

fn others() -> Samples {
    let autoscale = |step| {
        Command::Autoscale(AutoscaleChange {
            key: key(),
            revision: 41,
            replicas: 2,
            step,
        })
    };
    let set_rules = |rules| Command::SetEnvironment {
        key: environment(),
        rules,
        if_revision: None,
    };
    let private = EnvironmentRules {
        require_login: true,
        login_exempt: vec!["/webhooks".into()],
        ..environment_rules()
    };
    let mut cpu_range = environment_rules();
    cpu_range.defaults.cpu_request = Some(Millicores(50));
    let limits = NewLimits {
        cpu_request: Some(Millicores(50)),
        ..NewLimits::default()
    };
    let withdraw = PipelineChange::Stage {
        run: 7,
        attempt: 2,
        stage: 1,
        step: StageStep::Withdraw {
            reason: "the branch has moved".into(),
            head: Some("b".repeat(40)),
        },
    };
    vec![
        (
            "autoscale_hold",
            autoscale(AutoscaleStep::Hold {
                hold: Some(ScaleHold::Capacity),
                blocked_by: Some(Reason::Replaced { release: 2 }),
            }),
        ),
        ("autoscale_used", autoscale(AutoscaleStep::Used)),
        ("set_environment_private", set_rules(private)),
        ("set_environment_cpu_range", set_rules(cpu_range)),
        (
            "resize_cpu_range",
            Command::Resize {
                key: key(),
                limits,
                replicas: None,
                deployment: DeploymentId(uuid(3)),
            },
        ),
        (
            "pipeline_withdraw",
            Command::Pipeline {
                project: name("shop"),
                change: withdraw,
            },
        ),
        (
            "receiver_remove",
            Command::Receiver(ReceiverChange::Remove { name: name("ops") }),
        ),
        (
            "webhook_remove",
            Command::Webhook(WebhookChange::Remove { name: name("chat") }),
        ),
    ]
}

fn volume_moves() -> Samples {
    use VolumeMoveStep::*;
    let advance = |step| Command::MoveVolume {
        key: volume_key(),
        id: RunId(uuid(8)),
        step,
    };
    let resume = Placement {
        alloc: AllocId(uuid(7)),
        key: key(),
        index: 0,
        release: 2,
        node: NodeId(uuid(1)),
        ports: vec![],
    };
    wrap(
        advance,
        [
            (
                "move_volume_run",
                Run {
                    after: Some(RunId(uuid(15))),
                    id: RunId(uuid(16)),
                    owner: key(),
                    task: BackupTask::Backup,
                },
            ),
            ("move_volume_rebind", Rebind),
            (
                "move_volume_succeed",
                Succeed {
                    result: "moved".into(),
                },
            ),
            (
                "move_volume_fail",
                Fail {
                    why: "the disk is full".into(),
                    resume: vec![resume],
                },
            ),
            ("move_volume_clean_up", CleanUp),
            ("move_volume_erased", Erased(NodeId(uuid(2)))),
        ],
    )
}
