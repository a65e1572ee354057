//! Writes the audit log, with a snapshot of the object before and after each command. Secret values are never included.

use optimus_common::environment::EnvironmentRules;
use optimus_common::{KeyId, Name, NodeId, SessionId, TokenId, UserName};

use super::*;
use crate::state::access::{AccessChange, ApiKey, Binding, IdentityProviderRow, Subject};
use crate::state::audit::truncate_utf8;
use crate::state::audit_snapshot::{
    AuditSnapshot, AuditSubject, AuditedApiKey, AuditedProvider, AuditedWorkload,
};
use crate::state::{
    EnvironmentKey, QuotaKey, SecretKey, SecretScope, VolumeKey, Webhook, WebhookChange,
};

impl Applier<'_> {
    /// Applies a command and appends its audit entry, atomically.
    pub(super) fn apply_audited(&mut self, actor: Actor, command: Command) -> ApplyResult {
        self.actor = Some(actor.principal.clone());
        let subject = audit_subject(&command);
        let target = audit_target(&command);
        let before = target.as_ref().map(|target| target.snapshot(self.state));
        let applied = self.dispatch(command);
        if is_injected("refusals-untold") && matches!(applied, ApplyResult::Refused(_)) {
            return applied;
        }
        let after = target.as_ref().map(|target| target.snapshot(self.state));
        let result = match &applied {
            ApplyResult::Done { .. } | ApplyResult::Deployed { .. } => AuditResult::Done,
            ApplyResult::Unchanged { .. } => AuditResult::Unchanged,
            ApplyResult::Refused(refusal) => AuditResult::Refused(refusal.clone()),
        };
        let change = before.zip(after).filter(|(before, after)| before != after);
        self.audit(vec![AuditEntry {
            at: self.at,
            actor,
            subject,
            result,
            change,
            count: 1,
        }]);
        applied
    }

    /// Returns whether the actor is a user, as opposed to the holder of the admin token.
    pub(super) fn actor_is_user(&self) -> bool {
        self.actor
            .as_ref()
            .is_some_and(|who| who.starts_with("user "))
    }

    pub(super) fn audit(&mut self, entries: Vec<AuditEntry>) -> ApplyResult {
        let audit: &mut Audit = Arc::make_mut(&mut self.state.audit);
        entries.into_iter().for_each(|entry| audit.push(entry));
        self.done()
    }
}

/// The object that a command changes.
enum AuditTarget {
    Workloads(Vec<WorkloadKey>),
    Secret(SecretKey),
    Quota(QuotaKey),
    Node(NodeId),
    User(UserName),
    /// A single role binding, because a principal may have thousands.
    Binding(Binding),
    Role(Name),
    Key(KeyId),
    Session(SessionId),
    Provider(Name),
    /// The issuer of workload identity tokens.
    Issuer,
    Environment(EnvironmentKey),
    Pool(Name),
    Volume(VolumeKey),
    Rebalance,
    Webhook(Name),
    Receiver(Name),
    JoinToken(TokenId),
    Server(u64),
    /// An environment's backup key, or the recovery key for all environments.
    BackupKey(Option<SecretScope>),
    Otlp,
    IngressSettings,
    Certificate(Name),
    HealingPolicy(EnvironmentKey),
    AlertRule(optimus_common::model::alerts::AlertScope, Name),
    Silence(String),
    Repository(Name),
    SecurityPolicy(Name),
}

/// Maximum number of workloads listed in an entry.
const AUDITED_WORKLOADS_MAX: usize = 5;
/// Maximum number of a certificate's hosts listed in an entry.
const AUDITED_HOSTS_MAX: usize = 5;
/// Maximum number of a user's roles listed in an entry.
const ROLES_MAX: usize = 50;
/// Maximum length of each text in an environment's rules, which may contain dozens.
const RULE_TEXT_MAX: usize = 100;

fn audit_target(command: &Command) -> Option<AuditTarget> {
    Some(match command {
        Command::If { then, .. } => return audit_target(then),
        Command::Admitted(admitted) => return audit_target(&admitted.command),
        Command::Batch(commands) => {
            let workloads = |command| match audit_target(command) {
                Some(AuditTarget::Workloads(keys)) => keys,
                _ => vec![],
            };
            let keys = commands.iter().flat_map(workloads);
            AuditTarget::Workloads(keys.take(AUDITED_WORKLOADS_MAX).collect())
        }
        Command::Deploy { items }
        | Command::DeployIf { items, .. }
        | Command::Promote { items, .. } => AuditTarget::Workloads(
            items
                .iter()
                .map(|item| item.key.clone())
                .take(AUDITED_WORKLOADS_MAX)
                .collect(),
        ),
        Command::Restart { key, .. }
        | Command::RefreshSecrets { key, .. }
        | Command::Override { key, .. }
        | Command::Patch {
            item: DeployItem { key, .. },
        }
        | Command::Scale { key, .. }
        | Command::Resize { key, .. }
        | Command::Database { key, .. }
        | Command::SetMaintenance { key, .. }
        | Command::StopWorkload { key }
        | Command::SuspendWorkload { key }
        | Command::RemoveWorkload { key }
        | Command::ControlDeployment { key, .. } => AuditTarget::Workloads(vec![key.clone()]),
        Command::SetSecret { key, .. }
        | Command::GenerateSecret { key, .. }
        | Command::RemoveSecret { key } => AuditTarget::Secret(key.clone()),
        Command::SetQuota { key, .. } | Command::RemoveQuota { key } => {
            AuditTarget::Quota(key.clone())
        }
        Command::ChangeNode { node, .. } | Command::RemoveNode { node } => AuditTarget::Node(*node),
        Command::Access(change) => match change {
            AccessChange::AddUser { name, .. }
            | AccessChange::RemoveUser { name }
            | AccessChange::AcceptInvitation { user: name, .. }
            | AccessChange::SetUser { name, .. } => AuditTarget::User(name.clone()),
            AccessChange::Bind(binding) | AccessChange::Unbind(binding) => {
                AuditTarget::Binding(binding.clone())
            }
            AccessChange::SetRole { name, .. } | AccessChange::RemoveRole { name } => {
                AuditTarget::Role(name.clone())
            }
            AccessChange::AddKey { id, .. } | AccessChange::RemoveKey { id } => {
                AuditTarget::Key(*id)
            }
            AccessChange::EndSession { id } => AuditTarget::Session(*id),
            AccessChange::SetProvider { name, .. } | AccessChange::RemoveProvider { name } => {
                AuditTarget::Provider(name.clone())
            }
            AccessChange::SetIssuer { .. } => AuditTarget::Issuer,
            _ => return None,
        },
        Command::SetEnvironment { key, .. } | Command::RemoveEnvironment { key } => {
            AuditTarget::Environment(key.clone())
        }
        Command::PurgeLogs { environment, .. } => AuditTarget::Environment(environment.clone()),
        Command::SetPool { pool } => AuditTarget::Pool(pool.name.clone()),
        Command::RemovePool { name } => AuditTarget::Pool(name.clone()),
        Command::SetVolume { volume } => AuditTarget::Volume(volume.key.clone()),
        Command::RemoveVolume { key, .. } => AuditTarget::Volume(key.clone()),
        Command::SetRebalance { .. } => AuditTarget::Rebalance,
        Command::Council(
            CouncilChange::Apply { key, .. } | CouncilChange::Conclude { key, .. },
        ) => AuditTarget::Workloads(vec![key.0.workload()?.clone()]),
        Command::Council(CouncilChange::SetPolicy { environment, .. }) => {
            AuditTarget::HealingPolicy(environment.clone())
        }
        Command::Alerts(
            AlertChange::SetRule { scope, name, .. } | AlertChange::RemoveRule { scope, name },
        ) => AuditTarget::AlertRule(scope.clone(), name.clone()),
        Command::Alerts(AlertChange::Silence(silence)) => AuditTarget::Silence(silence.id.clone()),
        Command::Alerts(AlertChange::Unsilence { id }) => AuditTarget::Silence(id.clone()),
        Command::Receiver(
            crate::state::ReceiverChange::Set { name, .. }
            | crate::state::ReceiverChange::Remove { name },
        ) => AuditTarget::Receiver(name.clone()),
        Command::Webhook(WebhookChange::Set { name, .. } | WebhookChange::Remove { name }) => {
            AuditTarget::Webhook(name.clone())
        }
        Command::CreateToken { id, .. } | Command::RevokeToken { id } => {
            AuditTarget::JoinToken(*id)
        }
        Command::Pipeline {
            project,
            change: PipelineChange::Connect { .. } | PipelineChange::Disconnect,
        } => AuditTarget::Repository(project.clone()),
        Command::SetSecurityPolicy { project, .. } => AuditTarget::SecurityPolicy(project.clone()),
        Command::Otlp(_) => AuditTarget::Otlp,
        Command::RemoveServer { id } => AuditTarget::Server(*id),
        Command::SetBackupKey { environment, .. } => AuditTarget::BackupKey(environment.clone()),
        Command::Ingress(
            IngressChange::SetSettings(_) | IngressChange::SetSealedSettings { .. },
        ) => AuditTarget::IngressSettings,
        Command::Ingress(
            IngressChange::SetCertificate { name, .. } | IngressChange::RemoveCertificate { name },
        ) => AuditTarget::Certificate(name.clone()),
        _ => return None,
    })
}

/// Returns the subject of a command whose request names it in the body rather than in the path.
fn audit_subject(command: &Command) -> Option<AuditSubject> {
    Some(match command {
        Command::If { then, .. } => return audit_subject(then),
        Command::Admitted(admitted) if admitted.accepted.is_empty() => {
            return audit_subject(&admitted.command);
        }
        Command::Admitted(admitted) => AuditSubject::Accepting(
            admitted.accepted.clone(),
            audit_subject(&admitted.command).map(Box::new),
        ),
        Command::Pipeline {
            change: PipelineChange::Accept { names, .. },
            ..
        } => AuditSubject::Accepting(names.clone(), None),
        Command::ChangeGrant {
            key, privileges, ..
        } => AuditSubject::Grant(
            key.clone(),
            privileges
                .iter()
                .take(GRANTED_PRIVILEGES_MAX)
                .cloned()
                .collect(),
        ),
        Command::Patch { item } => AuditSubject::Workloads(vec![item.key.clone()]),
        // A deployment that awaits approval has changed nothing that a snapshot would show.
        Command::Deploy { items }
        | Command::DeployIf { items, .. }
        | Command::Promote { items, .. } => AuditSubject::Workloads(
            items
                .iter()
                .map(|item| item.key.clone())
                .take(AUDITED_WORKLOADS_MAX)
                .collect(),
        ),
        Command::Access(
            AccessChange::AddUser { name, .. } | AccessChange::SetFederatedUser { name, .. },
        ) => AuditSubject::User(name.clone()),
        Command::Access(AccessChange::Bind(binding) | AccessChange::Unbind(binding)) => {
            AuditSubject::Binding(binding.clone())
        }
        Command::Access(AccessChange::SetProvider { provider, .. }) => {
            AuditSubject::Issuer(provider.issuer.clone())
        }
        Command::Access(AccessChange::Invite { id, invitation }) => AuditSubject::Invitation {
            id: *id,
            role: invitation.role.clone(),
            scope: invitation.scope.clone(),
        },
        Command::Access(AccessChange::AcceptInvitation { id, .. }) => {
            AuditSubject::AcceptedInvitation(*id)
        }
        Command::Access(AccessChange::AddKey { id, key }) => AuditSubject::Key {
            id: *id,
            user: key.user.clone(),
        },
        _ => return None,
    })
}

impl AuditTarget {
    pub fn snapshot(&self, state: &State) -> AuditSnapshot {
        self.snapshot_if_present(state)
            .unwrap_or(AuditSnapshot::Absent)
    }

    fn snapshot_if_present(&self, state: &State) -> Option<AuditSnapshot> {
        let access = &state.access;
        Some(match self {
            AuditTarget::Workloads(keys) => AuditSnapshot::Workloads(
                keys.iter()
                    .map(|key| (key.clone(), workload_snapshot(state, key)))
                    .collect(),
            ),
            AuditTarget::Secret(key) => {
                AuditSnapshot::SecretVersion(state.secrets.get(key)?.newest)
            }
            AuditTarget::SecurityPolicy(project) => {
                AuditSnapshot::SecurityPolicy(state.security_policy(project))
            }
            AuditTarget::Quota(key) => AuditSnapshot::Quota(**state.quotas.get(key)?),
            AuditTarget::Node(id) => {
                let node = state.nodes.get(id)?;
                AuditSnapshot::Node {
                    cordoned: node.cordoned,
                    drained: node.drain.is_some(),
                    pool: node.pool.clone(),
                    labels: node
                        .labels
                        .iter()
                        .map(|(name, value)| (name.clone(), value.clone()))
                        .collect(),
                }
            }
            AuditTarget::User(name) => {
                let disabled = access.users.get(name)?.disabled;
                let user_bindings = access
                    .bindings
                    .keys()
                    .filter(|b| b.subject == Subject::User(name.clone()))
                    .take(ROLES_MAX);
                AuditSnapshot::User {
                    disabled,
                    roles: user_bindings
                        .map(|b| (b.role.clone(), b.scope.clone()))
                        .collect(),
                }
            }
            AuditTarget::Binding(binding) => {
                access.bindings.get(binding)?;
                AuditSnapshot::Binding {
                    role: binding.role.clone(),
                    scope: binding.scope.clone(),
                }
            }
            AuditTarget::Role(name) => {
                AuditSnapshot::Role(access.roles.get(name)?.permissions.clone())
            }
            AuditTarget::Key(id) => key_snapshot(access.keys.get(id)?),
            AuditTarget::Session(id) => {
                let row = access.sessions.get(id)?;
                AuditSnapshot::Session {
                    user: row.user.clone(),
                    address: row.address.clone(),
                }
            }
            AuditTarget::Provider(name) => provider_snapshot(access.providers.get(name)?),
            AuditTarget::HealingPolicy(key) => {
                AuditSnapshot::HealingPolicy(state.council.policy(key))
            }
            AuditTarget::Issuer => AuditSnapshot::Issuer(access.issuer.clone()?),
            AuditTarget::Environment(key) => AuditSnapshot::Environment(Box::new(truncated_rules(
                &state.environments.get(key)?.rules,
            ))),
            AuditTarget::Pool(name) => AuditSnapshot::Pool(state.pools.get(name)?.strategy),
            AuditTarget::Volume(key) => {
                let node = state.volumes.get(key)?.node;
                AuditSnapshot::Volume {
                    node,
                    name: state.nodes.get(&node).map(|node| node.facts.name.clone()),
                }
            }
            AuditTarget::Rebalance => {
                let row = state.rebalance.unwrap_or_default();
                AuditSnapshot::Rebalance {
                    automatic: row.automatic,
                    moves: row.moves,
                    every: row.every,
                }
            }
            AuditTarget::Receiver(name) => {
                let row = state.receivers.get(name)?;
                AuditSnapshot::Receiver {
                    host: row.host.clone(),
                    settings: Box::new(row.settings.clone()),
                    url_set_at: row.sealed.created_at,
                }
            }
            AuditTarget::Webhook(name) => webhook_snapshot(state.webhooks.get(name)?),
            AuditTarget::AlertRule(scope, name) => AuditSnapshot::AlertRule(Box::new((
                scope.clone(),
                (**state.alerts.rules.get(scope)?.get(name)?).clone(),
            ))),
            AuditTarget::Silence(id) => {
                AuditSnapshot::Silence(Box::new((**state.alerts.silences.get(id)?).clone()))
            }
            AuditTarget::JoinToken(id) => {
                let row = state.tokens.get(id)?;
                AuditSnapshot::JoinToken {
                    role: row.role,
                    uses_left: row.uses_left,
                    expires_at: row.expires_at,
                }
            }
            AuditTarget::Server(id) => {
                let row = state.servers.get(id)?;
                AuditSnapshot::Server {
                    name: row.name.clone(),
                    leaving: row.leaving,
                }
            }
            AuditTarget::BackupKey(None) => {
                AuditSnapshot::BackupKey(state.recovery_key.as_ref()?.created_at)
            }
            AuditTarget::BackupKey(Some(at)) => {
                AuditSnapshot::BackupKey(state.backup_keys.get(at)?.created_at)
            }
            AuditTarget::Repository(project) => {
                AuditSnapshot::Repository(Box::new(state.repository(project)?.settings.clone()))
            }
            AuditTarget::Otlp => {
                let row = state.otlp.as_ref()?;
                let headers_set_at = row.headers.as_ref().map(|headers| headers.created_at);
                AuditSnapshot::Otlp {
                    export: Box::new(row.export.clone()),
                    headers_set_at,
                }
            }
            AuditTarget::IngressSettings => {
                let mut settings = state.ingress.settings.clone();
                settings.acme.ca_pem = settings.acme.ca_pem.as_deref().map(pem_digest);
                // A digest of the ciphertext shows that a credential was replaced.
                let secret = settings
                    .acme
                    .dns
                    .as_mut()
                    .and_then(|solver| solver.secret_sealed.as_mut());
                let key = settings
                    .acme
                    .external_account
                    .as_mut()
                    .map(|account| &mut account.key_sealed);
                for sealed in secret.into_iter().chain(key) {
                    *sealed = blake3::hash(sealed).as_bytes()[..4].to_vec();
                }
                AuditSnapshot::Ingress(Box::new(settings))
            }
            AuditTarget::Certificate(name) => {
                let row = state.ingress.certificates.get(name)?;
                let hosts = row.hosts.iter().take(AUDITED_HOSTS_MAX).cloned().collect();
                AuditSnapshot::Certificate {
                    fingerprint: row.fingerprint(),
                    hosts,
                    not_after: row.not_after,
                }
            }
        })
    }
}

fn workload_snapshot(state: &State, key: &WorkloadKey) -> Option<AuditedWorkload> {
    let row = state.workload(key).filter(|row| !row.removing)?;
    let limits = state.release(key, row.release)?.spec.resources;
    Some(AuditedWorkload {
        release: row.release,
        replicas: row.replicas,
        stopped: row.stopped,
        cpu: limits.cpu,
        cpu_request: limits.cpu_request,
        memory: limits.memory_limit,
    })
}

fn key_snapshot(row: &ApiKey) -> AuditSnapshot {
    let ApiKey {
        user,
        label,
        secret_hash: _,
        permissions,
        scopes,
        networks,
        created_at: _,
        expires_at,
        used_at: _,
    } = row.clone();
    AuditSnapshot::Key(Box::new(AuditedApiKey {
        user,
        label,
        permissions,
        scopes,
        networks,
        expires_at,
    }))
}

fn provider_snapshot(row: &IdentityProviderRow) -> AuditSnapshot {
    let IdentityProviderRow {
        label,
        issuer,
        client_id,
        secret,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca_pem,
        acts_as,
        changed_at: _,
    } = row.clone();
    let secret_set_at = secret.map(|version| version.created_at);
    let ca = ca_pem.as_deref().map(pem_digest);
    AuditSnapshot::Provider(Box::new(AuditedProvider {
        label,
        issuer,
        client_id,
        secret_set_at,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca,
        acts_as,
    }))
}

fn pem_digest(pem: &str) -> String {
    blake3::hash(pem.as_bytes()).to_hex()[..16].to_owned()
}

fn webhook_snapshot(row: &Webhook) -> AuditSnapshot {
    let Webhook {
        sealed,
        host,
        format,
        filter,
        include_logs,
        revision: _,
        changed_at: _,
        cursor: _,
        last_delivered_at: _,
        failing: _,
        dropped: _,
    } = row.clone();
    AuditSnapshot::Webhook {
        host,
        format,
        filter,
        address_set_at: sealed.created_at,
        include_logs,
    }
}

/// Returns the rules with their texts truncated, and without the values of variables.
fn truncated_rules(rules: &EnvironmentRules) -> EnvironmentRules {
    let mut rules = rules.clone();
    rules.initial_variables.values_mut().for_each(String::clear);
    let windows = rules.windows.iter_mut().flat_map(|window| {
        [
            Some(&mut window.cron),
            Some(&mut window.timezone),
            window.why.as_mut(),
        ]
    });
    let frozen = rules.frozen.as_mut().and_then(|frozen| frozen.why.as_mut());
    windows
        .chain([frozen, Some(&mut rules.description)])
        .flatten()
        .for_each(|text| truncate_utf8(text, RULE_TEXT_MAX));
    rules
}
