//! Top-level command-line definition.

use clap::{Parser, Subcommand};

use super::{
    access, api, audit, backup, builds, cluster, completion, config, console, context, cp, deploy,
    deployments, diagnose, domains, env, events, exec, explain, forward, help, import, init, jobs,
    login, logs, manpages, nodes, overrides, pick_jar, plan, policy, pool, projects, promote, ps,
    quota, rebalance, releases, restart, rm, rollout, run, runs, scale, secret, serve, setup_args,
    signal, status, stop, support_bundle, top, validate, version, volume, webhooks,
};
use crate::extension::HostArgs;
use crate::flags::GlobalArgs;

/// Deploy and run workloads on your own hosts
#[derive(Debug, Parser)]
#[command(
    name = "optimus",
    version,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    propagate_version = false,
    max_term_width = 120
)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub verb: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a single-node development cluster on this machine
    Dev(HostArgs),
    /// Run a control plane server
    Server(HostArgs),
    /// Run the agent on this host
    Agent(HostArgs),
    /// Create or join a cluster, on this host or over SSH
    #[command(after_help = setup_args::EXAMPLES)]
    Setup(Box<setup_args::Args>),
    /// Check this host for problems and show how to fix them
    Doctor(HostArgs),
    /// Check whether the server on this host is ready
    Healthcheck(HostArgs),
    /// Stop the agent's unit and remove this host's workloads
    Teardown(HostArgs),
    /// Create an optimus.toml for the project in this directory
    #[command(after_help = init::EXAMPLES)]
    Init(init::Args),
    /// Convert a Compose file, Procfile or Nomad job to optimus.toml
    #[command(after_help = import::EXAMPLES)]
    Import(import::Args),
    /// Validate a project file without a server
    #[command(after_help = validate::EXAMPLES)]
    Validate(validate::Args),
    /// Deploy a project file and wait until its replicas are ready
    #[command(after_help = deploy::EXAMPLES)]
    Deploy(deploy::Args),
    /// Preview the changes and placements of a deploy
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::Args),
    /// Connect a git repository, so that pushes deploy it
    #[command(after_help = super::repo::EXAMPLES)]
    Repo(super::repo::Args),
    /// List, follow, start and approve pipeline runs
    #[command(after_help = super::pipelines::EXAMPLES)]
    Pipelines(super::pipelines::Args),
    /// Show the status of the cluster and its workloads
    #[command(after_help = status::EXAMPLES)]
    Status(status::Args),
    /// List replicas
    #[command(after_help = ps::EXAMPLES)]
    Ps(ps::Args),
    /// Show resource usage of replicas and nodes, highest first
    #[command(after_help = top::EXAMPLES)]
    Top(top::Args),
    /// Show, follow and search the logs of workloads
    #[command(after_help = logs::EXAMPLES)]
    Logs(Box<logs::Args>),
    /// List the exceptions in the logs, grouped by cause
    #[command(after_help = super::errors::EXAMPLES)]
    Errors(super::errors::Args),
    /// Show request counts, errors and latency by route
    #[command(after_help = super::requests::EXAMPLES)]
    Requests(super::requests::Args),
    /// Set the number of replicas of a workload
    #[command(after_help = scale::EXAMPLES)]
    Scale(scale::Args),
    /// List the variables and secrets of a workload
    #[command(after_help = super::vars::EXAMPLES)]
    Vars(super::vars::Args),
    /// Change settings of a workload without its project file
    #[command(after_help = overrides::set::SET_EXAMPLES)]
    Set(overrides::set::SetArgs),
    /// Remove settings from a workload without its project file
    #[command(after_help = overrides::set::UNSET_EXAMPLES)]
    Unset(overrides::set::UnsetArgs),
    /// List or reset the settings made outside the project file
    #[command(after_help = overrides::EXAMPLES)]
    Overrides(overrides::Args),
    /// Show a maintenance page instead of a service
    #[command(after_help = super::maintenance::EXAMPLES)]
    Maintenance(super::maintenance::Args),
    /// Run a command in a replica
    #[command(after_help = exec::EXAMPLES)]
    Exec(exec::Args),
    /// Run an action defined in a workload's project file
    #[command(after_help = exec::ACTION_EXAMPLES)]
    Action(exec::ActionArgs),
    /// Forward a local port to a replica
    #[command(after_help = forward::EXAMPLES)]
    PortForward(forward::Args),
    /// Copy files to or from a replica, also one that has ended
    #[command(after_help = cp::EXAMPLES)]
    Cp(cp::Args),
    /// Send a signal to the main process of a replica
    #[command(after_help = signal::EXAMPLES)]
    Signal(signal::Args),
    /// Replace all replicas of a workload in a rolling restart
    #[command(after_help = restart::EXAMPLES)]
    Restart(restart::Args),
    /// Show who changed what, and whether it worked
    #[command(after_help = super::history::EXAMPLES)]
    History(super::history::Args),
    /// List deployments, or show one
    #[command(after_help = deployments::EXAMPLES)]
    Deployments(deployments::Args),
    /// List the releases of a workload, or show one
    #[command(after_help = releases::EXAMPLES)]
    Releases(releases::Args),
    /// Promote a canary or blue-green deployment, or a release
    #[command(after_help = promote::EXAMPLES)]
    Promote(promote::Args),
    /// Approve a deployment that is awaiting approval or frozen
    #[command(after_help = rollout::APPROVE)]
    Approve(rollout::ApproveArgs),
    /// Pause a deployment
    #[command(after_help = rollout::PAUSE)]
    Pause(rollout::Args),
    /// Resume a paused deployment
    #[command(after_help = rollout::RESUME)]
    Resume(rollout::Args),
    /// Abort a deployment and keep the previous release
    #[command(after_help = rollout::ABORT)]
    Abort(rollout::Args),
    /// Retry a failed deployment
    #[command(after_help = rollout::RETRY)]
    Retry(rollout::RetryArgs),
    /// Roll back to the previous release
    #[command(after_help = super::rollback::EXAMPLES)]
    Rollback(super::rollback::Args),
    /// Stop all replicas of a workload without removing it
    #[command(after_help = stop::EXAMPLES)]
    Stop(stop::Args),
    /// Stop and remove a workload
    #[command(after_help = rm::EXAMPLES)]
    Rm(rm::Args),
    /// Stop, start, restart or remove a whole environment
    #[command(after_help = super::stack::EXAMPLES)]
    Stack(super::stack::Args),
    /// Remove all workloads of an environment, like `stack rm`
    #[command(after_help = super::stack::REMOVE_EXAMPLES)]
    Down(super::stack::RemoveArgs),
    /// Search and install one-click templates
    #[command(after_help = super::template::EXAMPLES)]
    Template(super::template::Args),
    /// Run a job, or a one-off command in a new replica
    #[command(after_help = run::EXAMPLES)]
    Run(run::Args),
    /// List the runs of a job, or cancel one
    #[command(after_help = runs::EXAMPLES)]
    Runs(runs::Args),
    /// List jobs with their next run and last result
    #[command(after_help = jobs::EXAMPLES)]
    Jobs(jobs::Args),
    /// Diagnose a replica or workload, or describe a field or error
    #[command(after_help = explain::EXAMPLES)]
    Explain(explain::Args),
    /// Find the cause of a problem, with evidence and a fix
    #[command(after_help = diagnose::EXAMPLES)]
    Diagnose(diagnose::Args),
    /// List, label, cordon and drain nodes; create join tokens
    #[command(after_help = nodes::EXAMPLES, visible_alias = "node")]
    Nodes(nodes::Args),
    /// List node pools and set their placement strategy
    #[command(after_help = pool::EXAMPLES)]
    Pool(pool::Args),
    /// Forbid root and other privileges in a project
    #[command(after_help = policy::EXAMPLES)]
    Policy(policy::Args),
    /// Manage resource quotas of projects and environments
    #[command(after_help = quota::EXAMPLES)]
    Quota(quota::Args),
    /// Set, list and remove secrets; values cannot be read back
    #[command(after_help = secret::EXAMPLES)]
    Secret(secret::Args),
    /// List domains; manage certificates and ingress settings
    #[command(after_help = domains::EXAMPLES)]
    Domains(domains::Args),
    /// Show the config files delivered to replicas
    #[command(after_help = config::EXAMPLES)]
    Config(config::Args),
    /// List projects with a summary of each
    #[command(after_help = projects::EXAMPLES)]
    Projects(projects::Args),
    /// List, configure and compare environments
    #[command(after_help = env::EXAMPLES)]
    Env(env::Args),
    /// List, create and administer databases
    #[command(after_help = super::db::EXAMPLES)]
    Db(super::db::Args),
    /// List, create, move and remove volumes
    #[command(after_help = volume::EXAMPLES)]
    Volume(volume::Args),
    /// Create, browse and restore backups of workload data
    #[command(after_help = backup::EXAMPLES)]
    Backup(backup::Args),
    /// Archive database WAL segments
    #[command(hide = true)]
    Wal(HostArgs),
    /// List builds, follow their logs, or cancel one
    #[command(after_help = builds::EXAMPLES)]
    Builds(builds::Args),
    /// Read and write backups (started by the agent)
    #[command(
        hide = true,
        after_help = "Examples:\n  optimus backup --help       list the commands for managing backups"
    )]
    BackupWorker {
        /// Thaw these cgroups (given as JSON) when standard input closes
        #[arg(long, value_name = "CGROUPS")]
        thaw: Option<String>,
        /// Serve the repository in this directory to another node
        #[arg(long, value_name = "DIR", conflicts_with = "thaw")]
        keep: Option<std::path::PathBuf>,
        /// Continuously archive changes of the databases named on standard input, until it closes
        #[arg(long, conflicts_with_all = ["thaw", "keep"])]
        follow: bool,
    },
    /// Route traffic to workloads (started by the agent)
    #[command(
        hide = true,
        after_help = "Examples:\n  optimus domains       list the domains that the proxies serve"
    )]
    Proxy(HostArgs),
    /// Move replicas to balance load across nodes, within a budget
    #[command(after_help = rebalance::EXAMPLES)]
    Rebalance(rebalance::Args),
    /// Manage servers; snapshot, restore or recover cluster state
    #[command(after_help = cluster::EXAMPLES)]
    Cluster(cluster::Args),
    /// Log in as a user
    #[command(after_help = login::LOGIN)]
    Login(login::Args),
    /// Log out and end your session
    #[command(after_help = login::LOGOUT)]
    Logout(login::NoArgs),
    /// Show the current user and their permissions
    #[command(after_help = login::WHOAMI)]
    Whoami(login::NoArgs),
    /// List and switch contexts, and set their defaults
    #[command(after_help = context::EXAMPLES)]
    Context(context::Args),
    /// Manage users, roles, API keys and sessions (RBAC)
    #[command(after_help = access::EXAMPLES)]
    Access(access::Args),
    /// View, verify and export the audit log
    #[command(after_help = audit::EXAMPLES)]
    Audit(audit::Args),
    /// List, acknowledge and silence alerts, and manage their rules
    #[command(after_help = super::alerts::EXAMPLES)]
    Alerts(super::alerts::Args),
    /// Manage webhooks that send events to other services
    #[command(after_help = webhooks::EXAMPLES)]
    Webhooks(webhooks::Args),
    /// Export logs and metrics to an OpenTelemetry receiver
    #[command(after_help = super::otlp::EXAMPLES)]
    Otlp(super::otlp::Args),
    /// Send alerts to chats, e-mail, webhooks and Alertmanager
    #[command(after_help = super::notifications::EXAMPLES)]
    Notifications(super::notifications::Args),
    /// Review recommendations and forecasts, and set self-healing
    #[command(after_help = super::council::EXAMPLES)]
    Council(super::council::Args),
    /// Make an authenticated API request
    #[command(after_help = api::EXAMPLES)]
    Api(api::Args),
    /// Serve the Model Context Protocol (MCP) to an AI assistant
    #[command(after_help = super::mcp::EXAMPLES)]
    Mcp(super::mcp::Args),
    /// Print a login link for the web console
    #[command(after_help = console::EXAMPLES)]
    Console(console::Args),
    /// Open a service or the console in a browser
    #[command(after_help = super::open::EXAMPLES)]
    Open(super::open::Args),
    /// Show cluster events
    #[command(after_help = events::EXAMPLES)]
    Events(events::Args),
    /// Create a support bundle, without secrets
    #[command(after_help = support_bundle::EXAMPLES)]
    SupportBundle(support_bundle::Args),
    /// Show the client and server versions
    #[command(after_help = version::EXAMPLES)]
    Version(version::Args),
    /// Serve a static site or a PHP application from a directory
    #[command(hide = true, after_help = serve::EXAMPLES)]
    Serve(serve::Args),
    /// Copy the one executable jar from a directory (a step of Java builds)
    #[command(hide = true)]
    PickJar(pick_jar::Args),
    /// Write the man pages to a directory
    #[command(
        hide = true,
        after_help = "Examples:\n  optimus manpages /usr/local/share/man/man1"
    )]
    Manpages(manpages::Args),
    /// Generate shell completions
    #[command(after_help = completion::EXAMPLES)]
    Completion(completion::Args),
    /// Print the names that fit a partial command line (called by the shell completions)
    #[command(
        hide = true,
        after_help = "Examples:\n  optimus complete-names -- logs we"
    )]
    CompleteNames(super::complete_names::Args),
    /// Show help for a command or topic
    #[command(after_help = help::EXAMPLES)]
    Help(help::Args),
}
