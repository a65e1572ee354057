//! The state shared by commands that call the API, and their common requests and waits.
//!
//! On a server's host, the CLI uses the admin socket, but only if the admin token beside the socket matches the current
//! context, because a server of another cluster has a socket at the same path. The socket bypasses the concurrency and rate
//! limits, so that a flood on loopback cannot lock out root.

use std::time::Duration;

use optimus_api_types::v1::{
    ActionResponse, Allocation, ClusterStatus, DatabaseRole, Deployment, HazardNames, Page,
};
use optimus_common::protocol::Phase;
use serde_json::Value;

use super::context::{self, Context, ContextStore};
use super::known_warnings::KnownWarnings;
use super::{Client, MCP_VAR, deploy_check, follow, target};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::project::{self, Scope};
use crate::ui::error::{Exit, Failure};
use crate::ui::format::short_id;
use crate::ui::output::Terminal;
use crate::ui::progress::{blocking_replica, headline};
use crate::ui::wait::WaitNotice;

/// Interval between polls of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// State shared by commands that call the API.
pub struct Session {
    pub terminal: Terminal,
    pub client: Client,
    /// `--project` and `--env`.
    pub scope: Scope,
    /// Project and environment from the local project file, or else from the context. They resolve ambiguous names.
    pub defaults: Scope,
    /// Keeps following a deployment that waits for a user, such as for an approval.
    pub until_live: bool,
    /// The hazards that the command line accepts.
    pub accepted: HazardNames,
    /// The command restores a stack, so the steps that it has yet to take are no problem to report.
    pub is_restoring: bool,
    /// The warnings that an earlier deploy has printed. Only `deploy` omits them.
    pub known_warnings: Option<KnownWarnings>,
}

fn is_via_mcp() -> bool {
    std::env::var_os(MCP_VAR).is_some()
}

impl Session {
    /// Loads the context. Sends no request.
    pub fn open(
        global: &GlobalArgs,
        scope: &ScopeArgs,
        terminal: Terminal,
    ) -> Result<Self, Failure> {
        let context = context::load(global.context.as_deref())?;
        // An unset CI secret expands to an empty variable, and the stored credential is often an administrator's.
        if global.context.is_none()
            && std::env::var_os("OPTIMUS_TOKEN").is_some_and(|token| token.is_empty())
        {
            let credential = context.name.as_ref().map_or_else(
                || "the local server's admin socket".to_owned(),
                |name| format!("the credential of context `{name}`"),
            );
            terminal.note(&format!("warning: OPTIMUS_TOKEN is set but empty, so this command uses {credential}; set it to an API key, or unset it"));
        }
        Ok(Session {
            accepted: global.accept.iter().copied().collect(),
            ..Session::from_context(context, scope.scope(), terminal)?
        })
    }

    /// Returns whether to print a warning about `subject`, because no earlier deploy has printed it.
    pub fn is_new_warning(&self, subject: &str, text: &str) -> bool {
        (self.known_warnings.as_ref()).is_none_or(|known| known.is_new(subject, text))
    }

    /// Creates a session from an existing context, such as the one `optimus dev` has just created.
    pub fn from_context(
        context: Context,
        scope: Scope,
        terminal: Terminal,
    ) -> Result<Self, Failure> {
        let client = Client::new(&context)?;
        // Unlike a project file, a Compose file does not override the context's project.
        let compose = context
            .project
            .is_none()
            .then(project::compose_dir_scope)
            .flatten();
        let of_directory = project::current_dir_scope();
        if let (None, Some(used), Some(ignored)) = (
            &scope.environment,
            &of_directory.environment,
            &context.environment,
        ) && used != ignored
        {
            terminal.note(&format!(
                "warning: this directory's project file makes {used} the default environment, not the context's {ignored}; pass --env to choose"
            ));
        }
        let defaults = of_directory.or(&Scope {
            project: context.project,
            environment: context.environment,
        });
        let defaults = defaults.or(&compose.unwrap_or_default());
        Ok(Session {
            until_live: false,
            accepted: HazardNames::new(),
            is_restoring: false,
            known_warnings: None,
            terminal,
            client,
            scope,
            defaults,
        })
    }

    /// Returns the scope of a command that needs a project. The last resort is the project that a deploy of this directory
    /// would use. It is not among the [`Self::defaults`], because detection reads many files.
    pub fn project_scope(&self) -> Scope {
        let known = self.scope.or(&self.defaults);
        if self.defaults.project.is_some()
            || (known.project.is_some() && known.environment.is_some())
        {
            return known;
        }
        known.or(&project::detected_dir_scope())
    }

    /// Fetches the cluster status for a read-only command. Without a leader, the session switches to stale reads and
    /// prints a warning, because an outage is when users most need to inspect the cluster.
    pub async fn with_stale_fallback(
        self,
        headline: &str,
    ) -> Result<(Self, ClusterStatus), Failure> {
        let (client, response) = self
            .client
            .get_or_stale::<ClusterStatus>("/v1/status", headline)
            .await?;
        if let Some(age) = response.staleness {
            let when = if age == "unknown" {
                "age unknown".to_owned()
            } else {
                format!("{age} old")
            };
            let paint = self.terminal.stderr_paint();
            self.terminal.note(&format!(
                "{} the cluster has no leader and is read-only; showing cached state from {} ({when}). Run `optimus cluster` to see which servers are down",
                paint.busy("warning:"),
                self.client.url()
            ));
        }
        Ok((Session { client, ..self }, response.value))
    }

    /// Returns whether any node can run containers. Assumes so if there are no nodes or the user may not list them.
    pub async fn runs_containers(&self) -> Result<bool, Failure> {
        let page_of_one = ("page_size", "1".to_owned());
        let with_driver = ("filter", "drivers : \"container\"".to_owned());
        let has_nodes = |query: Vec<(&'static str, String)>| async move {
            let nodes = self
                .client
                .get::<Page<Value>>("/v1/nodes", &query, "cannot check for container support")
                .await;
            nodes.map(|nodes| !nodes.value.items.is_empty())
        };
        match has_nodes(vec![page_of_one.clone(), with_driver]).await {
            Ok(false) => Ok(!has_nodes(vec![page_of_one]).await?),
            Err(failure) if failure.exit == Exit::Denied => Ok(true),
            found => found,
        }
    }

    /// Stores the CA certificates that the cluster reports, so that this machine still trusts it after a CA rotation.
    pub fn save_ca_bundle(&self, ca_pem: &str) {
        if let Ok(store) = ContextStore::open()
            && let Err(error) =
                store.update_ca(|context| self.client.matches_context(context), ca_pem)
        {
            tracing::warn!(%error, "the cluster's CA certificates could not be stored");
        }
    }

    /// Resolves `text` to the API path and name of a replica. For a workload, picks the first ready replica, or else
    /// the first running one. A database's standby is used only if it is named.
    pub async fn resolve_replica(&self, text: &str) -> Result<(String, String), Failure> {
        let target::ResolvedTarget { key, replica } =
            target::resolve(&self.client, text, &self.scope, &self.defaults).await?;
        let name = match replica {
            Some(replica) => replica.to_string(),
            None => {
                let path = format!("{}/allocations", target::path(&key));
                let replicas = self
                    .client
                    .list::<Allocation>(&path, &[], "cannot list replicas")
                    .await?
                    .items;
                let is_standby =
                    |replica: &Allocation| replica.database_role == Some(DatabaseRole::Standby);
                let role = if replicas.iter().any(is_standby) {
                    "primary"
                } else {
                    "replica"
                };
                let running = replicas
                    .into_iter()
                    .filter(|replica| !is_standby(replica))
                    .filter(|replica| replica.phase == Phase::Running)
                    .min_by_key(|replica| (!replica.ready, replica.index));
                let not_running = || {
                    Failure::new(Exit::Conflict, format!("no {role} of {key} is running"))
                        .hint(format!("`optimus explain {key}` shows why; `optimus run {key} -- COMMAND` runs a command in a new replica"))
                };
                running.ok_or_else(not_running)?.name
            }
        };
        Ok((format!("{}/allocations/{name}", target::path(&key)), name))
    }

    /// Returns the result of a command whose change is accepted but has not taken effect. That is a success, but
    /// `optimus mcp` must tell it from a finished change.
    pub fn unfinished(&self) -> Result<(), Failure> {
        if is_via_mcp() {
            return Err(Failure::quiet(Exit::TimedOut));
        }
        Ok(())
    }

    /// Prints the commands that continue and cancel a deployment that waits for a user.
    pub fn print_next_step(&self, deployment: &Deployment) {
        let next = match deployment {
            held if held.is_held() => "approve",
            paused if paused.paused => "resume",
            _ => "promote",
        };
        let key = &deployment.key;
        self.terminal.note(&format!(
            "  hint: continue with `optimus {next} {key}`, or cancel with `optimus abort {key}`"
        ));
    }

    /// Prints the command that follows deployments for which this command does not wait.
    pub fn print_resume_hint(&self, deployments: &[Deployment]) {
        let ids: Vec<String> = deployments
            .iter()
            .map(|deployment| short_id(deployment.id))
            .collect();
        if !ids.is_empty() {
            self.terminal.note(&format!(
                "started; follow with `optimus deploy --resume {}`",
                ids.join(",")
            ));
        }
    }

    /// Waits for the deployment that an action started, if any, and reports the outcome.
    pub async fn finish_action(
        &self,
        response: ActionResponse,
        wait: &WaitArgs,
        message: &str,
        request_id: Option<&str>,
    ) -> Result<(), Failure> {
        let ActionResponse {
            index,
            deployment,
            changed,
            ..
        } = response;
        if !changed {
            self.terminal
                .note("nothing to do: already in the requested state");
        }
        let Some((deployment, limit)) = deployment.clone().zip(wait.limit()) else {
            self.terminal.note(message);
            let pending = deployment.filter(|deployment| !deployment.phase.is_final());
            self.print_resume_hint(pending.as_slice());
            return Ok(());
        };
        let deadline = tokio::time::Instant::now() + limit;
        let ended = follow::until_finished(self, vec![deployment], index, Some(limit)).await?;
        for mut progress in ended.into_values() {
            deploy_check::check_deployment(self, &mut progress, request_id).await?;
            let deployment = &progress.deployment;
            if !deployment.phase.is_final() {
                self.terminal.note(&headline(deployment));
                self.print_next_step(deployment);
                return self.unfinished();
            }
            // A rollback or a scale starts no run, and the earlier runs of its release are not its result.
            if !matches!(deployment.trigger.as_str(), "rollback" | "scale") {
                deploy_check::check_job(self, &deployment.key, true, deadline).await?;
            }
        }
        self.terminal.note(message);
        Ok(())
    }

    /// Lists all replicas of the workload, including those that have ended.
    pub async fn all_replicas(&self, path: &str) -> Result<Vec<Allocation>, Failure> {
        let query = [("all", "true".to_owned())];
        let path = format!("{path}/allocations");
        let page = self
            .client
            .list(&path, &query, "cannot list replicas")
            .await?;
        Ok(page.items)
    }

    /// Waits until no replica of the workload is running on a node that is up, and returns all replicas.
    pub async fn wait_until_gone(
        &self,
        path: &str,
        limit: Duration,
        resume: &str,
    ) -> Result<Vec<Allocation>, Failure> {
        let pending = |replicas: &[Allocation]| {
            // Ignore replicas on unreachable nodes: waiting for them would never end.
            let running = || {
                replicas
                    .iter()
                    .filter(|replica| !replica.phase.is_terminal() && replica.current)
            };
            blocking_replica(running())
                .map(|blocker| format!("{} still running; {blocker}", running().count()))
        };
        self.wait_for(path, limit, resume, pending).await
    }

    /// Waits until `wanted` replicas are ready and no others are running.
    pub async fn wait_until_scaled(
        &self,
        path: &str,
        wanted: u32,
        limit: Duration,
        resume: &str,
    ) -> Result<(), Failure> {
        let pending = |replicas: &[Allocation]| {
            let ready = replicas
                .iter()
                .filter(|replica| replica.desired_run && replica.ready)
                .count();
            let is_leaving = |replica: &&Allocation| {
                !replica.desired_run && !replica.phase.is_terminal() && replica.current
            };
            let leaving = replicas.iter().filter(is_leaving).count();
            let awaited = replicas
                .iter()
                .filter(|replica| (replica.desired_run && !replica.ready) || is_leaving(replica));
            let blocker = blocking_replica(awaited)
                .map(|blocker| format!("; {blocker}"))
                .unwrap_or_default();
            (ready != wanted as usize || leaving > 0)
                .then(|| format!("{ready} of {wanted} ready, {leaving} still stopping{blocker}"))
        };
        self.wait_for(path, limit, resume, pending).await.map(drop)
    }

    /// Polls the replicas until `pending` returns `None`. Ctrl-C stops the wait, not the operation.
    async fn wait_for(
        &self,
        path: &str,
        limit: Duration,
        resume: &str,
        pending: impl Fn(&[Allocation]) -> Option<String>,
    ) -> Result<Vec<Allocation>, Failure> {
        let started = tokio::time::Instant::now();
        let mut notice = WaitNotice::start();
        let interrupt = tokio::signal::ctrl_c();
        tokio::pin!(interrupt);
        loop {
            let replicas = self.all_replicas(path).await?;
            let Some(remaining) = pending(&replicas) else {
                return Ok(replicas);
            };
            if started.elapsed() >= limit {
                let failure = Failure::new(
                    Exit::TimedOut,
                    format!(
                        "timed out after {}s; the operation continues",
                        limit.as_secs()
                    ),
                );
                return Err(failure.because(remaining).hint(resume));
            }
            notice.report(&format!("waiting for replicas: {remaining}"));
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL.min(limit)) => {}
                _ = &mut interrupt => {
                    self.terminal.note(&format!("detached; the operation continues ({remaining})\n  hint: {resume}"));
                    return Err(Failure::quiet(Exit::Interrupted));
                }
            }
        }
    }
}
