//! Users in the state: approvals, sessions, ETags and the audit log.

use super::*;
use optimus_common::environment::EnvironmentRules;
use optimus_core::access::Scope;

pub(super) fn apply_as(world: &mut World, who: &str, command: Command) -> ApplyResult {
    let text = |text: &str| text.to_owned();
    let by = Actor {
        principal: text(who),
        by: None,
        address: text("::1"),
        operation: text("test"),
        object: text("x"),
        request: text("r"),
        trace: None,
    };
    world.apply(Command::Audited {
        actor: Box::new(by),
        command: Box::new(command),
    })
}

pub(super) fn deploy(world: &mut World, who: &str, spec: WorkloadSpec) -> ApplyResult {
    let deployment = DeploymentId(world.next_id());
    let item = DeployItem {
        key: key("web"),
        spec: Arc::new(spec),
        source: None,
        file: None,
        deployment,
        provenance: Default::default(),
    };
    apply_as(world, who, Command::Deploy { items: vec![item] })
}

pub(super) fn deployment_action(
    world: &mut World,
    who: &str,
    action: DeploymentAction,
) -> ApplyResult {
    let deployment = DeploymentId(world.next_id());
    apply_as(
        world,
        who,
        Command::ControlDeployment {
            key: key("web"),
            action,
            reason: None,
            deployment,
        },
    )
}

#[test]
fn users_cannot_approve_own_deployment() {
    let mut world = World::new(3);
    let rules = EnvironmentRules {
        protected: true,
        ..EnvironmentRules::default()
    };
    let scope = SecretScope {
        project: key("web").project,
        environment: key("web").environment,
    };
    world.apply(Command::SetEnvironment {
        key: scope,
        rules,
        if_revision: None,
    });
    deploy(&mut world, "user ana", spec());
    world.run(10);
    assert_eq!(world.replicas("web").len(), 0);
    let approve = |by: &str| DeploymentAction::Approve { by: by.into() };
    let refused = deployment_action(&mut world, "user ana", approve("user:ana"));
    assert!(
        matches!(
            refused,
            ApplyResult::Refused(CommandError::InvalidDeploymentAction { .. })
        ),
        "{refused:?}"
    );
    assert!(matches!(
        deployment_action(&mut world, "user ben", approve("user:ben")),
        ApplyResult::Done { .. }
    ));
    world.run(10);
    assert_eq!(
        (world.ready("web"), world.deployment("web").phase),
        (3, DeploymentPhase::Succeeded)
    );
    let shown = view::deployment(&world.state, &world.deployment("web"));
    assert_eq!(
        (shown.triggered_by.as_deref(), shown.approved_by.as_deref()),
        (Some("user ana"), Some("user:ben"))
    );
    // The admin token may approve its own deployments, because there may be nobody else.
    let mut next = spec();
    next.env.insert("V".into(), "2".into());
    deploy(&mut world, "admin token", next);
    world.run(1);
    assert!(matches!(
        deployment_action(&mut world, "admin token", approve("admin")),
        ApplyResult::Done { .. }
    ));
}

#[test]
fn change_and_audit_entry_are_atomic() {
    let mut world = World::new(1);
    deploy(&mut world, "user ana", spec());
    let missing = Command::StopWorkload { key: key("other") };
    apply_as(&mut world, "user ana", missing);
    let rows: Vec<_> = world.state.audit.rows.values().cloned().collect();
    assert_eq!(rows.len(), 2);
    assert!(matches!(
        rows[0].entry.change,
        Some((AuditSnapshot::Workloads(_), AuditSnapshot::Workloads(_)))
    ));
    assert_eq!(
        rows[0].entry.subject,
        Some(audit_snapshot::AuditSubject::Workloads(vec![key("web")]))
    );
    assert!(matches!(
        rows[1].entry.result,
        AuditResult::Refused(CommandError::NoSuchWorkload(_))
    ));
    assert_eq!(world.state.audit.broken_at(), None);
    // The digest is the same on every server, and after a snapshot.
    let bytes = world.state.to_bytes();
    assert_eq!(
        State::from_bytes(&bytes).unwrap().digest(),
        world.state.digest()
    );
}

#[test]
fn digest_without_messages_ignores_event_wording() {
    let mut world = World::new(1);
    deploy(&mut world, "user ana", spec());
    let mut other = world.state.clone();
    let newest = *other.events.get_max().map(|(key, _)| key).unwrap();
    Arc::make_mut(other.events.get_mut(&newest).unwrap()).message = "otherwise".into();
    assert_ne!(other.digest(), world.state.digest());
    assert_eq!(
        other.without_messages().digest(),
        world.state.without_messages().digest()
    );
    Arc::make_mut(other.events.get_mut(&newest).unwrap()).subject = "something else".into();
    assert_ne!(
        other.without_messages().digest(),
        world.state.without_messages().digest()
    );
}

#[test]
fn structured_events_render_like_legacy_messages() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(10);
    world.apply(Command::Scale {
        key: key("web"),
        replicas: 1,
        deployment: DeploymentId(id(7)),
    });
    world.run(10);
    // Replay at a cluster version without structured events.
    let mut older = State::default();
    for (index, proposal) in world.log.clone() {
        let command = match proposal.command {
            Command::RaiseVersion { .. } => Command::RaiseVersion { to: 3 },
            other => other,
        };
        older.apply(
            index,
            Proposal {
                command,
                ..proposal
            },
        );
    }
    assert!(
        older
            .events
            .values()
            .all(|event| event.detail.is_none() && !event.message.is_empty())
    );
    let newest = &world.state.events.get_max().unwrap().1;
    assert!(newest.detail.is_some() && newest.message.is_empty());
    let messages = |state: &State| -> Vec<(u64, String)> {
        let others = state
            .events
            .values()
            .filter(|event| event.kind != EventKind::ClusterUpgraded);
        others
            .map(|event| (event.index, event.render_message()))
            .collect()
    };
    assert_eq!(messages(&older), messages(&world.state));
}

#[test]
fn audit_log_records_before_and_after() {
    let mut world = World::new(1);
    let name = |text: &str| Name::new(text).unwrap();
    let ana = optimus_common::UserName::new("ana").unwrap();
    let text = |text: &str| text.to_owned();
    let mut change = |command: Command| {
        let answer = apply_as(&mut world, "admin token", command);
        assert!(matches!(answer, ApplyResult::Done { .. }), "{answer:?}");
        let row = world.state.audit.rows.values().next_back().unwrap();
        let (before, after) = row
            .entry
            .change
            .as_ref()
            .expect("the audit entry must record the change");
        (
            before.describe(optimus_core::state::Wording::Export),
            after.describe(optimus_core::state::Wording::Export),
        )
    };
    let at = SecretScope {
        project: name("shop"),
        environment: name("prod"),
    };
    let rules = EnvironmentRules {
        protected: true,
        ..EnvironmentRules::default()
    };
    let sealed = Arc::new(SecretVersion {
        number: 1,
        sealed: b"https://chat.example/T0KEN".to_vec(),
        created_at: Timestamp(0),
    });
    let hook = Webhook {
        sealed: sealed.clone(),
        host: text("chat.example"),
        format: Default::default(),
        filter: text("kind = node_down"),
        revision: 0,
        changed_at: Timestamp(0),
        cursor: (0, 0),
        last_delivered_at: None,
        failing: None,
        dropped: None,
        include_logs: false,
    };
    let provider = access::IdentityProviderRow {
        label: text("Staff"),
        issuer: text("https://id.example"),
        client_id: text("optimus"),
        secret: Some(sealed),
        scopes: [text("email")].into(),
        name_claim: text("sub"),
        groups_claim: text("groups"),
        require: [(text("team"), text("ops"))].into(),
        ca_pem: None,
        acts_as: None,
        changed_at: Timestamp(0),
    };
    let key = access::ApiKey {
        user: ana.clone(),
        label: text("ci"),
        secret_hash: vec![7],
        permissions: Some([text("deploy")].into()),
        scopes: vec![Scope::Project(name("shop"))],
        networks: vec![],
        created_at: Timestamp(0),
        expires_at: None,
        used_at: None,
    };
    let binding = Binding {
        subject: Subject::Group(text("ops")),
        scope: Scope::Everything,
        role: name("viewer"),
    };
    let id = optimus_common::KeyId(id(5));
    assert_eq!(
        change(Command::Access(AccessChange::AddUser {
            name: ana,
            password: None
        }))
        .1,
        "enabled"
    );
    for (set, remove, expected) in [
        (
            Command::SetEnvironment {
                key: at.clone(),
                rules,
                if_revision: None,
            },
            Command::RemoveEnvironment { key: at },
            "protected, approved within",
        ),
        (
            Command::Webhook(WebhookChange::Set {
                name: name("chat"),
                hook,
                data_key: None,
            }),
            Command::Webhook(WebhookChange::Remove { name: name("chat") }),
            "JSON to chat.example, address of",
        ),
        (
            Command::Access(AccessChange::SetProvider {
                name: name("staff"),
                provider,
                data_key: None,
            }),
            Command::Access(AccessChange::RemoveProvider {
                name: name("staff"),
            }),
            "Staff at https://id.example, as client optimus, with the secret of",
        ),
        (
            Command::Access(AccessChange::AddKey { id, key }),
            Command::Access(AccessChange::RemoveKey { id }),
            "ci of ana, may deploy, in shop",
        ),
        (
            Command::Access(AccessChange::Bind(binding.clone())),
            Command::Access(AccessChange::Unbind(binding)),
            "has viewer in everything",
        ),
        (
            Command::SetPool {
                pool: Pool {
                    name: name("gpu"),
                    strategy: PlacementStrategy::BinPack,
                },
            },
            Command::RemovePool { name: name("gpu") },
            "one node filled after the other",
        ),
    ] {
        let (before, after) = change(set);
        assert!(
            before == "not there" && after.starts_with(expected) && !after.contains("T0KEN"),
            "{before}; {after}"
        );
        assert_eq!(change(remove), (after, text("not there")));
    }
}

#[test]
fn removing_user_removes_bindings_and_sessions() {
    let mut world = World::new(1);
    let ana = optimus_common::UserName::new("ana").unwrap();
    let change = |world: &mut World, change| world.apply(Command::Access(change));
    let binding = Binding {
        subject: Subject::User(ana.clone()),
        scope: Scope::Everything,
        role: Name::new("admin").unwrap(),
    };
    assert!(
        matches!(
            change(&mut world, AccessChange::Bind(binding.clone())),
            ApplyResult::Refused(_)
        ),
        "a binding for an unknown user must be rejected"
    );
    change(
        &mut world,
        AccessChange::AddUser {
            name: ana.clone(),
            password: None,
        },
    );
    change(&mut world, AccessChange::Bind(binding));
    let session = access::Session {
        user: ana.clone(),
        browser: true,
        family_hash: vec![],
        secret_hash: vec![1],
        previous_secret: None,
        created_at: world.now,
        used_at: world.now,
        expires_at: world.now + Span::secs(60),
        max_expires_at: None,
        address: "::1".into(),
        client: "é".repeat(1000),
    };
    for n in 0..access::SESSIONS_PER_USER_MAX as u128 + 5 {
        world.now = world.now + Span(1);
        change(
            &mut world,
            AccessChange::OpenSession {
                id: optimus_common::SessionId(id(n)),
                session: session.clone(),
            },
        );
    }
    let sessions = &world.state.access.sessions;
    assert_eq!(
        (
            sessions.len(),
            sessions.contains_key(&optimus_common::SessionId(id(0)))
        ),
        (access::SESSIONS_PER_USER_MAX, false)
    );
    change(&mut world, AccessChange::RemoveUser { name: ana });
    let access = &world.state.access;
    assert!(access.users.is_empty() && access.bindings.is_empty() && access.sessions.is_empty());
}

#[test]
fn federated_sessions_expire_weekly_and_logins_are_single_use() {
    let mut world = World::new(1);
    let olga = optimus_common::UserName::new("olga").unwrap();
    let change = |world: &mut World, change| world.apply(Command::Access(change));
    let text = |text: &str| text.to_owned();
    let vouched = |subject: &str| AccessChange::SetFederatedUser {
        name: olga.clone(),
        issuer: text("https://id.example"),
        subject: text(subject),
        groups: [text("ops")].into(),
    };
    assert!(matches!(
        change(&mut world, vouched("7")),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(
        change(&mut world, vouched("8")),
        ApplyResult::Refused(CommandError::Access(AccessChangeError::IdentityMismatch(_)))
    ));
    let long = Span::secs(30 * 24 * 3600);
    let session = |now: Timestamp| access::Session {
        user: olga.clone(),
        browser: false,
        family_hash: vec![1],
        secret_hash: vec![2],
        previous_secret: None,
        created_at: now,
        used_at: now,
        expires_at: now + long,
        max_expires_at: None,
        address: text("::1"),
        client: text("x"),
    };
    let hash = vec![3; 16];
    let id = optimus_common::SessionId(id(1));
    let open = |now| AccessChange::OpenApprovedSession {
        hash: hash.clone(),
        id,
        session: session(now),
    };
    let not_admitted = |applied: ApplyResult| {
        matches!(
            applied,
            ApplyResult::Refused(CommandError::Access(AccessChangeError::LoginNotApproved))
        )
    };
    let now = world.now;
    let admit = AccessChange::ApproveLogin {
        hash: hash.clone(),
        user: olga.clone(),
    };
    assert!(
        not_admitted(change(&mut world, open(now))),
        "a login that was not approved must be rejected"
    );
    change(&mut world, admit.clone());
    world.now = world.now + access::PENDING_LOGIN_TTL;
    let now = world.now;
    assert!(
        not_admitted(change(&mut world, open(now))),
        "an expired login must be rejected"
    );
    change(&mut world, admit);
    assert!(matches!(
        change(&mut world, open(now)),
        ApplyResult::Done { .. }
    ));
    assert!(not_admitted(change(&mut world, open(now))), "twice");
    let ends = |world: &World| world.state.access.sessions[&id].expires_at;
    assert_eq!(ends(&world), now + access::FEDERATED_SESSION_TTL);
    // A refresh does not extend the limit.
    world.now = world.now + Span::secs(3600);
    let expires_at = world.now + long;
    change(
        &mut world,
        AccessChange::Refresh {
            id,
            family: vec![1],
            presented: vec![2],
            next: vec![4],
            expires_at,
        },
    );
    assert_eq!(
        (ends(&world), &world.state.access.sessions[&id].secret_hash),
        (now + access::FEDERATED_SESSION_TTL, &vec![4])
    );
}

#[test]
fn etag_changes_only_with_user_settings() {
    let mut world = World::new(1);
    let ana = optimus_common::UserName::new("ana").unwrap();
    let clerk = Name::new("clerk").unwrap();
    let chat = Name::new("chat").unwrap();
    let vouched = |group: &str| {
        let issuer = "https://id.example".into();
        let subject = "7".into();
        Command::Access(AccessChange::SetFederatedUser {
            name: ana.clone(),
            issuer,
            subject,
            groups: [group.to_owned()].into(),
        })
    };
    let role = |permission: &str| {
        Command::Access(AccessChange::SetRole {
            name: clerk.clone(),
            permissions: [permission.to_owned()].into(),
        })
    };
    let sealed = Arc::new(SecretVersion {
        number: 1,
        sealed: vec![1],
        created_at: world.now,
    });
    let hook = Webhook {
        sealed,
        host: "chat.example".into(),
        format: Default::default(),
        filter: "kind = node_down".into(),
        revision: 0,
        changed_at: world.now,
        cursor: (0, 0),
        last_delivered_at: None,
        failing: None,
        dropped: None,
        include_logs: false,
    };
    let set = || {
        Command::Webhook(WebhookChange::Set {
            name: chat.clone(),
            hook: hook.clone(),
            data_key: None,
        })
    };
    for command in [vouched("ops"), role("view"), set()] {
        assert!(matches!(world.apply(command), ApplyResult::Done { .. }));
    }
    let rows = [
        ObjectRef::User(ana.clone()),
        ObjectRef::Role(clerk.clone()),
        ObjectRef::Webhook(chat.clone()),
    ];
    let etags = |world: &World| {
        rows.clone()
            .map(|row| world.state.etag(&row).expect("the object must exist"))
    };
    let before = etags(&world);

    let revision = world.state.webhooks[&chat].revision;
    world.apply(vouched("dev"));
    world.apply(Command::Webhook(WebhookChange::Progress {
        name: chat.clone(),
        revision,
        cursor: (900, 0),
        failed: None,
        attempted: true,
    }));
    assert_eq!(
        etags(&world),
        before,
        "provider groups and webhook deliveries must not change the ETags"
    );

    let disabled = AccessChange::SetUser {
        name: ana.clone(),
        password: None,
        disabled: Some(true),
        keep: None,
    };
    for command in [Command::Access(disabled), role("logs"), set()] {
        assert!(matches!(world.apply(command), ApplyResult::Done { .. }));
    }
    for (now, before) in etags(&world).iter().zip(&before) {
        assert_ne!(now, before);
    }
    let then = Box::new(Command::Access(AccessChange::RemoveUser { name: ana }));
    let late = Command::If {
        object: rows[0].clone(),
        etag: Some(before[0]),
        then,
    };
    assert!(matches!(
        world.apply(late),
        ApplyResult::Refused(CommandError::PreconditionFailed(ObjectRef::User(_)))
    ));
    assert!(
        world
            .state
            .etag(&ObjectRef::Role(Name::new("viewer").unwrap()))
            .is_some(),
        "a built-in role must have an ETag"
    );
}
