//! CLI commands and the helpers they share. Each command has a module with its flags, examples and `run` function.

pub mod access;
pub mod agent;
pub mod api;
pub mod audit;
pub mod backup;
pub mod builds;
pub mod cluster;
pub mod completion;
pub mod config;
pub mod console;
pub mod context;
pub mod cp;
pub mod deploy;
pub mod deployments;
pub mod dev;
pub mod device_login;
pub mod env;
pub mod events;
pub mod exec;
pub mod explain;
pub mod federated_login;
pub mod forward;
pub mod help;
pub mod import;
pub mod init;
pub mod jobs;
pub mod login;
pub mod logs;
mod node_actions;
pub mod nodes;
pub mod pick_jar;
pub mod plan;
pub mod pool;
pub mod projects;
pub mod promote;
pub mod providers;
pub mod ps;
pub mod quota;
pub mod rebalance;
pub mod releases;
pub mod restart;
pub mod rm;
pub mod rollout;
pub mod run;
pub mod runs;
pub mod scale;
pub mod secret;
pub mod serve;
pub mod server;
pub mod signal;
pub mod status;
pub mod stop;
pub mod support_bundle;
pub mod top;
pub mod validate;
pub mod version;
pub mod volume;
pub mod wal;
pub mod webhooks;

use std::path::PathBuf;
use std::time::Duration;

use optimus_common::api::v1::{ActionResponse, Allocation, ClusterStatus, Page};
use optimus_common::protocol::Phase;
use optimus_common::{Name, Span};
use serde_json::Value;

use crate::args::GlobalArgs;
use crate::client::Client;
use crate::context::{Context, ContextStore, Overrides};
use crate::error::{Exit, Failure};
use crate::output::Terminal;
use crate::target::{self, Scope};
use crate::{follow, project};

/// Default time a command waits for its change to take effect.
const WAIT_DEFAULT: Duration = Duration::from_secs(30 * 60);

/// Interval between polls of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// `--project` and `--env`
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ScopeArgs {
    /// Project of the workload
    #[arg(long, short = 'p', value_name = "PROJECT")]
    pub project: Option<Name>,
    /// Environment of the workload
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    pub environment: Option<Name>,
}

impl ScopeArgs {
    pub fn scope(&self) -> Scope {
        Scope { project: self.project.clone(), environment: self.environment.clone() }
    }
}

/// `--no-wait` and `--timeout`
#[derive(Debug, Clone, Default, clap::Args)]
pub struct WaitArgs {
    /// Return as soon as the server accepts the request
    #[arg(long)]
    pub no_wait: bool,
    /// Maximum time to wait, such as 90s or 5m; on timeout the operation continues (exit code 7) [default: 30m]
    #[arg(long, value_name = "TIME", conflicts_with = "no_wait")]
    pub timeout: Option<Span>,
}

impl WaitArgs {
    /// Returns the time to wait, or `None` for `--no-wait`.
    pub fn limit(&self) -> Option<Duration> {
        (!self.no_wait).then(|| self.timeout.map_or(WAIT_DEFAULT, Span::as_duration))
    }
}

/// State shared by commands that call the API.
pub struct Session {
    pub terminal: Terminal,
    pub client: Client,
    /// `--project` and `--env`.
    pub scope: Scope,
    /// Project and environment from the local project file, or else from the context. They resolve ambiguous names.
    pub defaults: Scope,
}

impl Session {
    /// Loads the context. Sends no request.
    pub fn open(global: &GlobalArgs, scope: &ScopeArgs, terminal: Terminal) -> Result<Self, Failure> {
        let store = ContextStore::open().map_err(|error| Failure::from(anyhow::Error::from(error)).context("cannot find the contexts"))?;
        let context = crate::context::resolve(&store, global.context.as_deref(), Overrides::from_env())?;
        Session::from_context(context, scope.scope(), terminal)
    }

    /// Creates a session from an existing context, such as the one `optimus dev` has just created.
    pub fn from_context(context: Context, scope: Scope, terminal: Terminal) -> Result<Self, Failure> {
        let client = Client::new(&context)?;
        let defaults = project::current_dir_scope().or(&Scope { project: context.project, environment: context.environment });
        Ok(Session { terminal, client, scope, defaults })
    }

    /// Fetches the cluster status for a read-only command. Without a leader, the session switches to stale reads and
    /// prints a warning, because an outage is when users most need to inspect the cluster.
    pub async fn with_stale_fallback(self, what: &str) -> Result<(Self, ClusterStatus), Failure> {
        let (client, answer) = self.client.get_or_stale::<ClusterStatus>("/v1/status", what).await?;
        if let Some(age) = answer.staleness {
            let when = if age == "unknown" { "of an unknown age".to_owned() } else { format!("{age} old") };
            let paint = self.terminal.stderr_paint();
            self.terminal.note(&format!(
                "{} no server leads, so nothing can be changed; this is what {} knows, {when}. `optimus cluster` tells who is missing",
                paint.busy("warning:"),
                self.client.url()
            ));
        }
        Ok((Session { client, ..self }, answer.value))
    }

    /// Returns whether any node can run containers. Assumes so if there are no nodes or the user may not list them.
    pub async fn runs_containers(&self) -> Result<bool, Failure> {
        let one = ("page_size", "1".to_owned());
        let with_driver = ("filter", "drivers : \"container\"".to_owned());
        let any = |query: Vec<(&'static str, String)>| async move {
            let nodes = self.client.get::<Page<Value>>("/v1/nodes", &query, "cannot tell whether containers run").await;
            nodes.map(|nodes| !nodes.value.items.is_empty())
        };
        match any(vec![one.clone(), with_driver]).await {
            Ok(false) => Ok(!any(vec![one]).await?),
            Err(failure) if failure.exit == Exit::Denied => Ok(true),
            found => found,
        }
    }

    /// Stores the CA certificates that the cluster reports, so that this machine still trusts it after a CA rotation.
    pub fn save_ca_bundle(&self, ca_pem: &str) {
        if let Ok(store) = ContextStore::open()
            && let Err(error) = store.update_ca(|context| self.client.matches_context(context), ca_pem)
        {
            tracing::warn!(%error, "the cluster's CA certificates could not be stored");
        }
    }

    /// Resolves `text` to the API path and name of a replica. For a workload, picks the first ready replica, or else
    /// the first running one.
    pub async fn resolve_replica(&self, text: &str) -> Result<(String, String), Failure> {
        let target::ResolvedTarget { key, replica: copy } = target::resolve(&self.client, text, &self.scope, &self.defaults).await?;
        let name = match copy {
            Some(copy) => copy.to_string(),
            None => {
                let path = format!("{}/allocations", target::path(&key));
                let replicas = self.client.list::<Allocation>(&path, &[], "cannot list the copies").await?.items;
                let running = replicas.into_iter().filter(|copy| copy.phase == Phase::Running).min_by_key(|copy| (!copy.ready, copy.index));
                let none = || Failure::new(Exit::Conflict, format!("no copy of {key} is running")).hint(format!("optimus explain {key}"));
                running.ok_or_else(none)?.name
            }
        };
        Ok((format!("{}/allocations/{name}", target::path(&key)), name))
    }

    /// Waits for the deployment that an action started, if any, and reports the outcome.
    pub async fn finish_action(
        &self,
        answer: ActionResponse,
        wait: &WaitArgs,
        message: &str,
        request_id: Option<&str>,
    ) -> Result<(), Failure> {
        let ActionResponse { index, deployment, changed } = answer;
        if !changed {
            self.terminal.note("nothing to do: it was so already");
        }
        let Some((deployment, limit)) = deployment.zip(wait.limit()) else {
            self.terminal.note(message);
            return Ok(());
        };
        let ended = follow::until_finished(self, vec![deployment], index, Some(limit)).await?;
        for progress in ended.values() {
            if let Some(failure) = follow::deployment_failure(&self.client, progress, request_id).await {
                return Err(failure);
            }
        }
        self.terminal.note(message);
        Ok(())
    }

    /// Waits until no replica of the workload is running.
    pub async fn wait_until_gone(&self, path: &str, limit: Duration, resume: &str) -> Result<(), Failure> {
        let pending = |replicas: &[Allocation]| {
            // Ignore replicas on unreachable nodes: waiting for them would never end.
            let left = replicas.iter().filter(|replica| !replica.phase.is_terminal() && replica.current).count();
            (left > 0).then(|| format!("{left} still running"))
        };
        self.wait_for(path, limit, resume, pending).await
    }

    /// Waits until `wanted` replicas are ready and no others are running.
    pub async fn wait_until_scaled(&self, path: &str, wanted: u32, limit: Duration, resume: &str) -> Result<(), Failure> {
        let pending = |replicas: &[Allocation]| {
            let ready = replicas.iter().filter(|replica| replica.desired_run && replica.ready).count();
            let leaving = replicas.iter().filter(|replica| !replica.desired_run && !replica.phase.is_terminal() && replica.current).count();
            (ready != wanted as usize || leaving > 0).then(|| format!("{ready} of {wanted} ready, {leaving} still stopping"))
        };
        self.wait_for(path, limit, resume, pending).await
    }

    /// Polls the replicas until `pending` returns `None`. Ctrl-C stops the wait, not the operation.
    async fn wait_for(
        &self,
        path: &str,
        limit: Duration,
        resume: &str,
        pending: impl Fn(&[Allocation]) -> Option<String>,
    ) -> Result<(), Failure> {
        let started = tokio::time::Instant::now();
        let interrupt = tokio::signal::ctrl_c();
        tokio::pin!(interrupt);
        loop {
            let all = [("all", "true".to_owned())];
            let replicas = self.client.list::<Allocation>(&format!("{path}/allocations"), &all, "cannot list the copies").await?.items;
            let Some(left) = pending(&replicas) else { return Ok(()) };
            if started.elapsed() >= limit {
                let failure = Failure::new(Exit::TimedOut, format!("not finished after {} s; the work goes on", limit.as_secs()));
                return Err(failure.because(left).hint(resume));
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL.min(limit)) => {}
                _ = &mut interrupt => {
                    self.terminal.note(&format!("detached; the work goes on ({left})\n  hint: {resume}"));
                    return Err(Failure::quiet(Exit::Interrupted));
                }
            }
        }
    }
}

/// Returns the data directory of a role: `/var/lib/optimus/ROLE` for root, otherwise under `$XDG_DATA_HOME`.
pub(crate) fn data_dir(role: &str, for_root: bool) -> Result<PathBuf, Failure> {
    // SAFETY: geteuid has no preconditions and cannot fail.
    let root = unsafe { libc::geteuid() } == 0;
    if root && for_root {
        return Ok(PathBuf::from("/var/lib/optimus").join(role));
    }
    crate::context::absolute_env("XDG_DATA_HOME")
        .or_else(|| crate::context::absolute_env("HOME").map(|home| home.join(".local/share")))
        .map(|data| data.join("optimus").join(role))
        .ok_or_else(|| {
            Failure::new(Exit::Usage, "cannot choose a data directory")
                .because("neither XDG_DATA_HOME nor HOME is set")
                .hint("name one with --data-dir")
        })
}
