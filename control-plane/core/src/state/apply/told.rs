//! Captures an object before and after a command, for the audit log. Secret values are never included.

use optimus_common::environment::EnvironmentRules;
use optimus_common::{KeyId, Name, NodeId, SessionId, TokenId, UserName};

use super::*;
use crate::state::access::{AccessChange, ApiKey, Binding, Provider, Subject};
use crate::state::audit::cut;
use crate::state::told::{Named, Told, ToldKey, ToldProvider, ToldWorkload};
use crate::state::{EnvironmentKey, QuotaKey, SecretKey, VaultKey, VolumeKey, Webhook, WebhookChange};

/// The object that a command changes.
pub(super) enum About {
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
    JoinToken(TokenId),
    Server(u64),
    /// An environment's backup key, or the recovery key for all environments.
    BackupKey(Option<VaultKey>),
}

/// Maximum number of workloads listed in an entry.
const TOLD_MAX: usize = 5;
/// Maximum number of a user's roles listed in an entry.
const ROLES_MAX: usize = 50;
/// Maximum length of each text in an environment's rules, which may contain dozens.
const RULE_TEXT_MAX: usize = 100;

pub(super) fn about(command: &Command) -> Option<About> {
    Some(match command {
        Command::If { then, .. } => return about(then),
        Command::Deploy { items } | Command::DeployIf { items, .. } | Command::Promote { items, .. } => {
            About::Workloads(items.iter().map(|item| item.key.clone()).take(TOLD_MAX).collect())
        }
        Command::Restart { key, .. }
        | Command::TakeSecrets { key, .. }
        | Command::Scale { key, .. }
        | Command::Resize { key, .. }
        | Command::StopWorkload { key }
        | Command::RemoveWorkload { key }
        | Command::Steer { key, .. } => About::Workloads(vec![key.clone()]),
        Command::SetSecret { key, .. } | Command::RemoveSecret { key } => About::Secret(key.clone()),
        Command::SetQuota { key, .. } | Command::RemoveQuota { key } => About::Quota(key.clone()),
        Command::ChangeNode { node, .. } | Command::RemoveNode { node } => About::Node(*node),
        Command::Access(change) => match change {
            AccessChange::AddUser { name, .. } | AccessChange::RemoveUser { name } | AccessChange::SetUser { name, .. } => {
                About::User(name.clone())
            }
            AccessChange::Bind(binding) | AccessChange::Unbind(binding) => About::Binding(binding.clone()),
            AccessChange::SetRole { name, .. } | AccessChange::RemoveRole { name } => About::Role(name.clone()),
            AccessChange::AddKey { id, .. } | AccessChange::RemoveKey { id } => About::Key(*id),
            AccessChange::EndSession { id } => About::Session(*id),
            AccessChange::SetProvider { name, .. } | AccessChange::RemoveProvider { name } => About::Provider(name.clone()),
            AccessChange::SetIssuer { .. } => About::Issuer,
            _ => return None,
        },
        Command::SetEnvironment { key, .. } | Command::RemoveEnvironment { key } => About::Environment(key.clone()),
        Command::SetPool { pool } => About::Pool(pool.name.clone()),
        Command::RemovePool { name } => About::Pool(name.clone()),
        Command::SetVolume { volume } => About::Volume(volume.key.clone()),
        Command::RemoveVolume { key } => About::Volume(key.clone()),
        Command::SetRebalance { .. } => About::Rebalance,
        Command::Webhook(WebhookChange::Set { name, .. } | WebhookChange::Remove { name }) => About::Webhook(name.clone()),
        Command::CreateToken { id, .. } | Command::RevokeToken { id } => About::JoinToken(*id),
        Command::RemoveServer { id } => About::Server(*id),
        Command::SetBackupKey { environment, .. } => About::BackupKey(environment.clone()),
        _ => return None,
    })
}

/// Returns the subject of a command whose request names it in the body rather than in the path.
pub(super) fn named(command: &Command) -> Option<Named> {
    Some(match command {
        Command::If { then, .. } => return named(then),
        // A deployment that awaits approval has changed nothing that a snapshot would show.
        Command::Deploy { items } | Command::DeployIf { items, .. } | Command::Promote { items, .. } => {
            Named::Workloads(items.iter().map(|item| item.key.clone()).take(TOLD_MAX).collect())
        }
        Command::Access(AccessChange::AddUser { name, .. } | AccessChange::Vouched { name, .. }) => Named::User(name.clone()),
        Command::Access(AccessChange::Bind(binding) | AccessChange::Unbind(binding)) => Named::Binding(binding.clone()),
        Command::Access(AccessChange::SetProvider { provider, .. }) => Named::Issuer(provider.issuer.clone()),
        Command::Access(AccessChange::AddKey { id, key }) => Named::Key { id: *id, user: key.user.clone() },
        _ => return None,
    })
}

impl About {
    pub fn told(&self, state: &State) -> Told {
        self.found(state).unwrap_or(Told::Absent)
    }

    fn found(&self, state: &State) -> Option<Told> {
        let access = &state.access;
        Some(match self {
            About::Workloads(keys) => Told::Workloads(keys.iter().map(|key| (key.clone(), workload(state, key))).collect()),
            About::Secret(key) => Told::SecretVersion(state.secrets.get(key)?.newest),
            About::Quota(key) => Told::Quota(**state.quotas.get(key)?),
            About::Node(id) => {
                let node = state.nodes.get(id)?;
                Told::Node {
                    cordoned: node.cordoned,
                    drained: node.drain.is_some(),
                    pool: node.pool.clone(),
                    labels: node.labels.iter().map(|(name, value)| (name.clone(), value.clone())).collect(),
                }
            }
            About::User(name) => {
                let disabled = access.users.get(name)?.disabled;
                let theirs = access.bindings.keys().filter(|b| b.subject == Subject::User(name.clone())).take(ROLES_MAX);
                Told::User { disabled, roles: theirs.map(|b| (b.role.clone(), b.scope.clone())).collect() }
            }
            About::Binding(binding) => {
                access.bindings.get(binding)?;
                Told::Has { role: binding.role.clone(), scope: binding.scope.clone() }
            }
            About::Role(name) => Told::Role(access.roles.get(name)?.permissions.clone()),
            About::Key(id) => key(access.keys.get(id)?),
            About::Session(id) => {
                let row = access.sessions.get(id)?;
                Told::Session { user: row.user.clone(), address: row.address.clone() }
            }
            About::Provider(name) => provider(access.providers.get(name)?),
            About::Issuer => Told::Issuer(access.issuer.clone()?),
            About::Environment(key) => Told::Environment(Box::new(rules(&state.environments.get(key)?.rules))),
            About::Pool(name) => Told::Pool(state.pools.get(name)?.layout),
            About::Volume(key) => {
                let node = state.volumes.get(key)?.node;
                Told::Volume { node, name: state.nodes.get(&node).map(|node| node.facts.name.clone()) }
            }
            About::Rebalance => {
                let row = state.rebalance.unwrap_or_default();
                Told::Rebalance { automatic: row.automatic, moves: row.moves, every: row.every }
            }
            About::Webhook(name) => webhook(state.webhooks.get(name)?),
            About::JoinToken(id) => {
                let row = state.tokens.get(id)?;
                Told::JoinToken { role: row.role, uses_left: row.uses_left, expires_at: row.expires_at }
            }
            About::Server(id) => {
                let row = state.servers.get(id)?;
                Told::Server { name: row.name.clone(), leaving: row.leaving }
            }
            About::BackupKey(None) => Told::BackupKey(state.recovery_key.as_ref()?.created_at),
            About::BackupKey(Some(at)) => Told::BackupKey(state.backup_keys.get(at)?.created_at),
        })
    }
}

fn workload(state: &State, key: &WorkloadKey) -> Option<ToldWorkload> {
    let row = state.workload(key).filter(|row| !row.removing)?;
    let limits = state.release(key, row.release)?.spec.resources;
    Some(ToldWorkload { release: row.release, copies: row.copies, stopped: row.stopped, cpu: limits.cpu, memory: limits.memory_limit })
}

fn key(row: &ApiKey) -> Told {
    let ApiKey { user, label, secret_hash: _, permissions, places, networks, created_at: _, expires_at, used_at: _ } = row.clone();
    Told::Key(Box::new(ToldKey { user, label, permissions, places, networks, expires_at }))
}

fn provider(row: &Provider) -> Told {
    let Provider { label, issuer, client_id, secret, scopes, name_claim, groups_claim, require, ca_pem, acts_as, changed_at: _ } =
        row.clone();
    let secret_set_at = secret.map(|version| version.created_at);
    let ca = ca_pem.map(|pem| blake3::hash(pem.as_bytes()).to_hex()[..16].to_owned());
    Told::Provider(Box::new(ToldProvider {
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

fn webhook(row: &Webhook) -> Told {
    let Webhook { sealed, host, form, filter, revision: _, changed_at: _, told: _, last_told_at: _, failing: _ } = row.clone();
    Told::Webhook { host, form, filter, address_set_at: sealed.created_at }
}

/// Returns the rules with their texts truncated.
fn rules(rules: &EnvironmentRules) -> EnvironmentRules {
    let mut rules = rules.clone();
    let windows = rules.windows.iter_mut().flat_map(|window| [Some(&mut window.cron), Some(&mut window.timezone), window.why.as_mut()]);
    let frozen = rules.frozen.as_mut().and_then(|frozen| frozen.why.as_mut());
    windows.chain([frozen, Some(&mut rules.description)]).flatten().for_each(|text| cut(text, RULE_TEXT_MAX));
    rules
}
