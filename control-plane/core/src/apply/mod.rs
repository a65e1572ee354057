//! Applies commands, which is the only way the state changes. `apply` is total and deterministic: a rejected command is
//! an ordinary result.

use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::injected_bugs::is_injected;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, NodeFingerprint, Phase};
use optimus_common::{AllocId, NodeId, Reason, Span, Timestamp, WorkloadKey};

mod access;
mod admitted;
mod alerts;
mod artifacts;
mod attach;
mod attached_backups;
mod audit;
mod autoscaling;
mod backup_origins;
mod backups;
mod blue_green;
mod bucket;
mod builds;
mod ca_rotation;
mod changes;
mod council;
mod data_history;
mod database_upgrades;
mod databases;
mod deployment_actions;
mod deployments;
mod dropped;
mod endpoints;
mod environments;
mod event_repeats;
mod eviction;
mod gates;
mod git_hosts;
mod images;
mod ingress;
mod jobs;
mod local_data;
mod maintenance;
mod new_databases;
mod node_maintenance;
mod nodes;
mod notifications;
mod one_offs;
mod otlp;
mod overrides;
mod pipelines;
mod plan;
mod planned_restores;
mod pools;
mod quotas;
mod rehearsals;
mod release_commits;
mod release_watch;
mod replay;
mod reports;
mod rollbacks;
mod secrets;
mod security_policy;
mod servers;
mod side_effects;
mod stack_records;
mod standby;
mod standby_backups;
mod subscribers;
mod suspensions;
mod template_sources;
mod units;
mod verdicts;
mod volume_moves;
mod volume_sources;
mod volume_users;
mod volumes;
mod watch_clock;
mod webhooks;
mod workloads;

pub use attach::attach_message;

use crate::deployments::rollback::rollout_fallback;
use crate::scheduler;
use crate::state::command::*;
use crate::state::*;

impl State {
    /// Applies one committed proposal. Proposals that are batched into one log entry share an index.
    pub fn apply(&mut self, index: u64, proposal: Proposal) -> ApplyResult {
        let Proposal {
            at,
            request,
            command,
        } = proposal;
        if let Some((id, digest)) = &request
            && let Some(stored) = self.requests.get(id)
            && !is_injected("no-request-dedup")
        {
            self.index = index;
            return if stored.digest == *digest {
                stored.result.clone()
            } else {
                ApplyResult::Refused(CommandError::RequestReused)
            };
        }
        self.index = index;
        if let Some((id, _)) = &request
            && !self.can_store_result(*id)
        {
            self.evict_results(at, Some(*id));
            if !self.can_store_result(*id) {
                return ApplyResult::Refused(CommandError::TooManyIdempotencyKeys);
            }
        }
        let mut applier = Applier::new(self, index, at);
        let answer = applier.dispatch(command);
        if let Some((id, digest)) = request.filter(|_| !applier.may_be_repeated) {
            self.store_result(
                id,
                IdempotencyRecord {
                    at,
                    index,
                    digest,
                    result: answer.clone(),
                },
            );
            self.evict_results(at, None);
        }
        answer
    }

    /// Applies a command to a copy of the state that will be discarded. Secrets that it would generate are assumed to exist.
    pub fn simulate(&mut self, command: Command, at: Timestamp) -> ApplyResult {
        self.assume_generated_secrets(&command, at);
        self.apply(
            self.index + 1,
            Proposal {
                at,
                request: None,
                command,
            },
        )
    }
}

/// Context for applying one command.
struct Applier<'a> {
    at: Timestamp,
    index: u64,
    state: &'a mut State,
    /// The principal responsible for the command, if any.
    actor: Option<String>,
    /// The numbers of the changes that the command has recorded so far.
    changes: std::collections::BTreeMap<(EnvironmentKey, ChangeKind), u64>,
    /// What follows the rehearsals of the deployments that the command requests.
    rehearsal: optimus_common::model::rehearsal::RehearsalMode,
    /// The hazards that the command accepts.
    accepted: optimus_common::model::hazard::HazardNames,
    /// The backups that the deployments of the command wait for.
    backup: Option<Arc<BackupGate>>,
    /// The command has lost a race that a repetition wins, so its result is not stored for its idempotency key.
    may_be_repeated: bool,
}

impl<'a> Applier<'a> {
    fn new(state: &'a mut State, index: u64, at: Timestamp) -> Self {
        Applier {
            at,
            index,
            state,
            actor: None,
            changes: Default::default(),
            rehearsal: Default::default(),
            accepted: Default::default(),
            backup: None,
            may_be_repeated: false,
        }
    }
}

impl Applier<'_> {
    fn dispatch(&mut self, command: Command) -> ApplyResult {
        // No such command is proposed, but the logs of earlier releases can hold one.
        let cluster = self.state.cluster.as_ref().map_or(LEVEL, |c| c.version);
        if command.level() > cluster {
            return ApplyResult::Refused(CommandError::ClusterVersionTooLow {
                cluster,
                needed: command.level(),
            });
        }
        if let Some(refusal) = self.policy_refusal(&command) {
            return ApplyResult::Refused(refusal);
        }
        match command {
            Command::CreateCluster {
                id,
                ca_certificate,
                ca_key_sealed,
            } => {
                if self.state.cluster.is_some() {
                    return ApplyResult::Refused(CommandError::ClusterExists);
                }
                self.state.cluster = Some(Cluster {
                    id,
                    created_at: self.at,
                    ca_certificate,
                    ca_key_sealed,
                    version: 1,
                    authorities: CaRotationState::default(),
                    recovery_hold: None,
                });
                self.event(
                    EventKind::ClusterCreated,
                    "cluster",
                    EventDetail::ClusterCreated,
                    None,
                );
                self.done()
            }
            Command::CreateToken {
                id,
                secret_hash,
                expires_at,
                uses,
                role,
            } => self.create_token(id, secret_hash, expires_at, uses, role),
            Command::RevokeToken { id } => match self.state.tokens.remove(&id) {
                Some(_) => self.done(),
                None => self.unchanged(),
            },
            Command::AdmitNode {
                token,
                node,
                name,
                key_fingerprint,
                certificate_expires_at,
            } => self.admit_node(token, node, name, key_fingerprint, certificate_expires_at),
            Command::NodeUp { node, facts } => self.node_up(node, facts),
            Command::NodeDown { node } => self.node_down(node),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::NodeCertificate {
                node,
                key_fingerprint,
                expires_at,
            } => self.node_certificate(node, key_fingerprint, expires_at),
            Command::Deploy { items } => self.deploy(DeployItem::expand_sources(items)),
            Command::DeployIf {
                items,
                revision,
                rehearsal,
            } => {
                self.rehearsal = rehearsal;
                self.deploy_if(DeployItem::expand_sources(items), revision)
            }
            Command::Override {
                key,
                based_on,
                change,
                deployment,
            } => self.change_overrides(key, based_on, &change, deployment),
            Command::Patch { item } => self.patch(item),
            Command::Restart { key, deployment } => self.restart_under_policy(&key, deployment),
            Command::RefreshSecrets { key, deployment } => self.restart(key, deployment, false),
            Command::Scale {
                key,
                replicas,
                deployment,
            } => self.scale(key, replicas, deployment),
            Command::Resize {
                key,
                limits,
                replicas,
                deployment,
            } => self.resize(key, limits, replicas, deployment, None),
            Command::Autoscale(change) => self.autoscale(change),
            Command::Rewrap(rewrap) => self.rewrap(rewrap),
            Command::SetMaintenance { key, enabled, page } => {
                self.set_maintenance(&key, enabled, page)
            }
            Command::StopWorkload { key } => self.stop_workload(key),
            Command::SuspendWorkload { key } => self.suspend(key, StopCause::StackRestore),
            Command::PlanRestore {
                key,
                snapshot,
                until,
            } => self.plan_restore(&key, snapshot, until),
            Command::RemoveWorkload { key } => self.remove_workload(key),
            Command::Plan(plan) => self.apply_plan(plan),
            Command::Report {
                node,
                statuses,
                gone,
            } => self.report(node, statuses, gone),
            Command::AdmitServer {
                token,
                server,
                key_fingerprint,
            } => self.admit_server(token, server, key_fingerprint),
            Command::ServerUp { id, server } => self.server_up(id, server),
            Command::RaiseVersion { to } => self.raise_version(to),
            Command::ResumeCluster => self.resume_cluster(),
            Command::RemoveServer { id } => self.remove_server(id),
            Command::ForgetServer { id } => self.forget_server(id),
            Command::RotateCa {
                number,
                certificate,
                key_sealed,
                cross,
                overlap,
            } => self.rotate_ca(number, certificate, key_sealed, cross, overlap),
            Command::RotationWaited {
                number,
                phase,
                waited,
            } => self.rotation_waited(number, phase, waited),
            Command::AbortRotation { number } => self.abort_rotation(number),
            Command::ForceRotation => self.force_rotation(),
            Command::StepRotation { number, from } => self.step_rotation(number, from),
            Command::MemberCa {
                member,
                trusted,
                signer,
            } => self.record_member_ca(member, trusted, signer),
            Command::MemberClock { member, skew_ms } => self.record_clock_skew(member, skew_ms),
            Command::AckEndpoints { router, generation } => self.ack_endpoints(router, generation),
            Command::CountTraffic {
                router,
                generation,
                counts,
            } => self.count_traffic(router, generation, counts),
            Command::ControlDeployment {
                key,
                action,
                reason,
                deployment,
            } => self.control_deployment(key, action, reason, deployment),
            Command::StartRun(order) => self.start_run(order),
            Command::CancelRun { key, number } => self.cancel_run(key, number),
            Command::RunSteps(steps) => self.run_steps(steps),
            Command::ChangeNode { node, change } => self.change_node(node, change),
            Command::NodeDrained { node } => self.node_drained(node),
            Command::SetRebalance {
                automatic,
                moves,
                every,
            } => self.set_rebalance(automatic, moves, every),
            Command::Rebalance { moves } => self.mark_for_rebalance(moves),
            Command::SetQuota { key, quota } => self.set_quota(key, quota),
            Command::RemoveQuota { key } => self.remove_quota(&key),
            Command::SetSecurityPolicy { project, policy } => {
                self.set_security_policy(&project, policy)
            }
            Command::ChangeGrant {
                key,
                privileges,
                is_granted,
            } => self.change_grant(key, privileges, is_granted),
            Command::SetPool { pool } => self.set_pool(pool),
            Command::RemovePool { name } => self.remove_pool(&name),
            Command::SetVolume { volume } => self.set_volume(volume),
            Command::RemoveVolume { key, keeps_files } => self.remove_volume(&key, keeps_files),
            Command::MoveVolume { key, id, step } => self.volume_move_step(&key, id, step),
            Command::SetSecret {
                key,
                sealed,
                data_key,
            } => self.set_secret(key, sealed, data_key),
            Command::GenerateSecret { key, .. } if self.state.secrets.contains_key(&key) => {
                self.unchanged()
            }
            Command::GenerateSecret {
                key,
                sealed,
                data_key,
            } => self.set_secret(key, sealed, data_key),
            Command::Database { key, change } => self.change_database(key, change),
            Command::RemoveSecret { key } => self.remove_secret(key),
            Command::FlushEvents { allocs } => self.flush_events(allocs),
            Command::AckEvents { subscriber, seq } => self.ack_events(subscriber, seq),
            Command::RecordAttach {
                alloc,
                by,
                action: what,
            } => self.record_attach(alloc, &by, &what),
            Command::StartOneOff {
                placement,
                one_off,
                by,
                action,
            } => self.start_one_off(placement, one_off, &by, &action),
            Command::Artifact(change) => self.change_artifact(change),
            Command::If {
                object: row,
                etag,
                then,
            } => match self.state.etag(&row) == etag {
                true => self.dispatch(*then),
                false => ApplyResult::Refused(CommandError::PreconditionFailed(row)),
            },
            Command::Backup { key, step } => self.backup_step(key, step),
            Command::Bucket(change) => self.change_bucket(change),
            Command::GitHost { name, change } => self.change_git_host(name, change),
            Command::AttachRepository {
                environment,
                repository,
                data_key,
            } => self.attach_repository(environment, repository, data_key),
            Command::SetBackupKey {
                environment,
                sealed,
                data_key,
                replace,
            } => self.set_backup_key(environment, sealed, data_key, replace),
            Command::SetEnvironment {
                key,
                rules,
                if_revision,
            } => self.set_environment(key, rules, if_revision),
            Command::RemoveEnvironment { key } => self.remove_environment_and_grants(key),
            Command::PurgeLogs {
                environment,
                workload,
                from,
                to,
            } => self.purge_logs(environment, workload, from, to),
            Command::Promote {
                items,
                origins,
                revision,
            } => self.promote_releases(DeployItem::expand_sources(items), &origins, revision),
            Command::Access(change) => self.change_access(change),
            Command::Audited { actor: by, command } => self.apply_audited(*by, *command),
            Command::Audit(entries) => self.audit(entries),
            Command::Build { id, step } => self.build_step(id, step),
            Command::Webhook(change) => self.change_webhook(change),
            Command::Receiver(change) => self.change_receiver(change),
            Command::RecordDuplicateNode {
                node,
                name,
                address,
            } => self.record_duplicate_node(node, &name, &address),
            Command::Otlp(change) => self.change_otlp(change),
            Command::Pipeline { project, change } => self.change_pipeline(&project, change),
            Command::Ingress(change) => self.change_ingress(change),
            Command::Council(change) => self.change_council(change),
            Command::Alerts(change) => self.change_alerts(change),
            Command::Batch(commands) => self.batch(commands),
            Command::Admitted(admitted) => self.apply_admitted(*admitted),
            Command::RecordVolumeSources {
                environment,
                sources,
            } => self.record_volume_sources(environment, &sources),
            Command::RecordStack {
                environment,
                change,
            } => self.record_stack(environment, change),
            Command::TemplateSource { name, change } => self.change_template_source(name, change),
        }
    }

    fn batch(&mut self, commands: Vec<Command>) -> ApplyResult {
        let before = self.state.clone();
        let mut result = self.unchanged();
        for command in commands {
            match self.dispatch(command) {
                ApplyResult::Refused(refusal) => {
                    *self.state = before;
                    return ApplyResult::Refused(refusal);
                }
                ApplyResult::Unchanged { .. } => {}
                ApplyResult::Done { .. } | ApplyResult::Deployed { .. } => result = self.done(),
            }
        }
        result
    }

    fn done(&self) -> ApplyResult {
        ApplyResult::Done { index: self.index }
    }
    fn unchanged(&self) -> ApplyResult {
        ApplyResult::Unchanged { index: self.index }
    }

    /// Records an event and evicts the oldest events over the limit.
    fn event(
        &mut self,
        kind: EventKind,
        subject: &str,
        what: impl Into<EventDetail>,
        reason: Option<Reason>,
    ) {
        let n = match self.state.events.get_max() {
            Some(((index, n), _)) if *index == self.index && !is_injected("event-index-reused") => {
                n + 1
            }
            _ => 0,
        };
        let subject = subject.to_owned();
        let what = Some(what.into());
        let mut event = Event {
            index: self.index,
            n,
            at: self.at,
            kind,
            subject,
            message: String::new(),
            reason,
            detail: what,
        };
        if !self.state.had(Feature::StructuredEvents) {
            event.message = event.render_message();
            event.detail = None;
        }
        self.state.events.insert((self.index, n), Arc::new(event));
        while self.state.events.len() > EVENTS_KEPT {
            let Some(oldest) = self.state.events.get_min().map(|(key, _)| *key) else {
                break;
            };
            self.state.events.remove(&oldest);
        }
    }
}

/// Removes the rows for which `keep` returns `false`.
fn retain<K: Ord + Clone, V: Clone>(table: &mut OrdMap<K, V>, keep: impl Fn(&K, &V) -> bool) {
    let removed_keys: Vec<K> = table
        .iter()
        .filter(|(k, v)| !keep(k, v))
        .map(|(k, _)| k.clone())
        .collect();
    for key in removed_keys {
        table.remove(&key);
    }
}

fn too_many(what: &str, limit: u64) -> ApplyResult {
    ApplyResult::Refused(CommandError::TooMany {
        what: what.into(),
        limit,
    })
}
