//! `optimus env`: lists, configures, compares and removes environments.

use optimus_api_types::environments::{
    Environment, EnvironmentDiff, EnvironmentRequest, EnvironmentWorkload, ReleaseSide,
    WorkloadDiff,
};
use optimus_api_types::v1::{Page, ReleaseOrigin, RemoveResponse, SpecChange};
use optimus_common::environment::{
    EnvironmentRules, FreezeWindow, FrozenUntil, ResourceDefaults, ResourceMaximum,
};
use optimus_common::{Bytes, Millicores, Name, Span, Timestamp};

use crate::client::{Session, site_warnings};
use crate::commands::scale::parse_memory;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::local_time;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus env                          # List environments
  optimus env create prod --protected  # Require approval for deployments
  optimus env diff staging prod        # Compare two environments
  optimus env set staging --cpu 0.1 --memory 64M --max-memory 1G
  optimus env set prod --reason weekend \\
    --freeze \"0 18 * * 5 for 62h in Europe/Berlin\"";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<EnvCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum EnvCommand {
    /// List environments and their workloads
    #[command(after_help = "Examples:\n  optimus env ls\n  optimus env ls shop")]
    Ls {
        /// List only the environments of this project
        project: Option<Name>,
        /// Show only this environment
        #[arg(long = "env", short = 'e', value_name = "ENV")]
        environment: Option<Name>,
    },
    /// Show the rules and workloads of an environment
    #[command(after_help = "Examples:\n  optimus env show prod\n  optimus env show shop/prod")]
    Show {
        /// `env` or `project/env`
        environment: String,
    },
    /// Create an environment with its rules, before anything is deployed to it
    #[command(
        after_help = "Examples:\n  optimus env create prod --protected --description \"production\""
    )]
    Create(RulesArgs),
    /// Change the rules of an environment; rules that are not specified stay unchanged
    #[command(
        after_help = "Examples:\n  optimus env set prod --protected --approve-within 2h\n  optimus env set prod --freeze-until 2027-01-04T08:00:00Z --reason holidays\n  optimus env set prod --unfreeze\n  optimus env set staging --max-cpu 2 --max-memory 2G --max-replicas 3"
    )]
    Set(RulesArgs),
    /// Compare two environments of a project
    #[command(
        after_help = "Examples:\n  optimus env diff staging prod\n  optimus env diff shop/staging prod"
    )]
    Diff {
        /// `env` or `project/env`
        from: String,
        /// Another environment of the same project
        to: Name,
    },
    /// Remove an environment that has no workloads or secrets
    #[command(after_help = "Examples:\n  optimus env rm review-17")]
    Rm {
        /// `env` or `project/env`
        environment: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct RulesArgs {
    /// `env` or `project/env`
    environment: String,
    /// Description of the environment
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Require approval for deployments
    #[arg(long, overrides_with = "open")]
    protected: bool,
    /// Stop requiring approval for deployments
    #[arg(long = "unprotected")]
    open: bool,
    /// Require login at the ingress for all services, whatever their project file says
    #[arg(long, overrides_with = "no_require_login")]
    require_login: bool,
    /// Let each service decide whether it requires login
    #[arg(long)]
    no_require_login: bool,
    /// Path prefix that is exempt from a required login (repeatable); replaces the list, and "" clears it
    #[arg(long, value_name = "PATH")]
    login_exempt: Vec<String>,
    /// Variable that each new workload with source code starts with (repeatable); a NAME without a value removes it
    #[arg(long, value_name = "NAME=VALUE")]
    variable: Vec<String>,
    /// Like --variable, and also passed to the build
    #[arg(long, value_name = "NAME=VALUE")]
    build_variable: Vec<String>,
    /// Time to wait for an approval before the deployment is cancelled, such as 4h [default: 1d]
    #[arg(long, value_name = "TIME")]
    approve_within: Option<Span>,
    /// Recurring deployment freeze, as `CRON for DURATION in ZONE` (repeatable); replaces the existing windows
    #[arg(long, value_name = "WINDOW")]
    freeze: Vec<FreezeWindow>,
    /// Freeze deployments until this time, such as 2027-01-04T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    freeze_until: Option<Timestamp>,
    /// Reason for the freeze, shown with waiting deployments
    #[arg(long = "reason", value_name = "TEXT")]
    why: Option<String>,
    /// Remove all freezes
    #[arg(long = "unfreeze", conflicts_with_all = ["freeze", "freeze_until", "why"])]
    thaw: bool,
    /// Default CPU cores per replica, if the project file sets none, such as 0.5 or 0.1..2
    #[arg(long, value_name = "CORES")]
    cpu: Option<optimus_common::CpuRange>,
    /// Default memory per replica, if the project file sets none, such as 128M or 64M..128M
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<(Option<Bytes>, Bytes)>,
    /// Maximum CPU limit per replica, in cores
    #[arg(long, value_name = "CORES")]
    max_cpu: Option<Millicores>,
    /// Maximum memory limit per replica
    #[arg(long, value_name = "SIZE")]
    max_memory: Option<Bytes>,
    /// Maximum number of replicas per workload
    #[arg(long = "max-replicas", value_name = "N")]
    max_copies: Option<u32>,
}

/// Parses an RFC 3339 timestamp.
fn parse_time(text: &str) -> Result<Timestamp, String> {
    serde_json::from_value(text.into())
        .map_err(|_| "expected a time such as 2027-01-04T08:00:00Z".to_owned())
}

impl RulesArgs {
    /// Returns `rules` with the specified flags applied.
    fn apply_to(&self, mut rules: EnvironmentRules) -> EnvironmentRules {
        let RulesArgs {
            environment: _,
            description,
            protected,
            open,
            approve_within,
            freeze,
            freeze_until,
            why,
            thaw,
            ..
        } = self;
        if let Some(description) = description {
            rules.description.clone_from(description);
        }
        rules.protected = *protected || (rules.protected && !open);
        rules.approve_within = approve_within.unwrap_or(rules.approve_within);
        rules.require_login = self.require_login || (rules.require_login && !self.no_require_login);
        if !self.login_exempt.is_empty() {
            rules.login_exempt.clone_from(&self.login_exempt);
            rules.login_exempt.retain(|path| !path.is_empty());
        }
        for text in self.variable.iter().chain(&self.build_variable) {
            let Some((name, value)) = text.split_once('=') else {
                rules.initial_variables.remove(text);
                rules.initial_build_variables.remove(text);
                continue;
            };
            rules
                .initial_variables
                .insert(name.to_owned(), value.to_owned());
            if self.build_variable.contains(text) {
                rules.initial_build_variables.insert(name.to_owned());
            }
        }
        if *thaw {
            rules.windows = vec![];
            rules.frozen = None;
        }
        if !freeze.is_empty() {
            rules.windows = freeze
                .iter()
                .map(|window| FreezeWindow {
                    why: why.clone(),
                    ..window.clone()
                })
                .collect();
        }
        if let Some(until) = freeze_until {
            rules.frozen = Some(FrozenUntil {
                until: *until,
                why: why.clone(),
            });
        }
        let (request, limit) = self
            .memory
            .map_or((None, None), |(request, limit)| (request, Some(limit)));
        let ResourceDefaults {
            cpu,
            cpu_request,
            memory_request,
            memory_limit,
        } = rules.defaults;
        rules.defaults = ResourceDefaults {
            cpu: self.cpu.map(|cpu| cpu.limit).or(cpu),
            cpu_request: self.cpu.map_or(cpu_request, |cpu| cpu.request),
            memory_request: if limit.is_some() {
                request
            } else {
                memory_request
            },
            memory_limit: limit.or(memory_limit),
        };
        let ResourceMaximum {
            cpu,
            memory,
            replicas,
        } = rules.maximum;
        rules.maximum = ResourceMaximum {
            cpu: self.max_cpu.or(cpu),
            memory: self.max_memory.or(memory),
            replicas: self.max_copies.or(replicas),
        };
        rules
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match &args.what {
        None => list(&session, None, None).await,
        Some(EnvCommand::Ls {
            project,
            environment,
        }) => list(&session, project.as_ref(), environment.as_ref()).await,
        Some(EnvCommand::Show { environment }) => {
            let path = environment_path(&session, environment)?;
            let environment = session
                .client
                .get::<Environment>(&path, &[], "cannot read the environment")
                .await?
                .value;
            show(&session, &environment)
        }
        Some(EnvCommand::Create(rules_args)) => {
            let request = EnvironmentRequest {
                rules: rules_args.apply_to(EnvironmentRules::default()),
                if_revision: Some(0),
            };
            put_rules(&session, &rules_args.environment, &request).await
        }
        Some(EnvCommand::Set(rules_args)) => {
            let current = session
                .client
                .get::<Environment>(
                    &environment_path(&session, &rules_args.environment)?,
                    &[],
                    "cannot read the environment",
                )
                .await?
                .value;
            let request = EnvironmentRequest {
                rules: rules_args.apply_to(current.rules),
                if_revision: Some(current.revision),
            };
            put_rules(&session, &rules_args.environment, &request).await
        }
        Some(EnvCommand::Diff { from, to }) => {
            let path = format!("{}/diff", environment_path(&session, from)?);
            let query = [("to", to.to_string())];
            let diff = session
                .client
                .get::<EnvironmentDiff>(&path, &query, "cannot compare the environments")
                .await?
                .value;
            show_diff(&session, &diff)
        }
        Some(EnvCommand::Rm { environment, yes }) => {
            let (project, name) = resolve_environment(&session, environment)?;
            let warning = format!(
                "This will permanently remove environment {project}/{name} and its rules. {REMOVAL_EFFECTS}"
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            let path = environment_path(&session, environment)?;
            let response = session
                .client
                .delete::<RemoveResponse>(&path, "cannot remove the environment")
                .await?
                .value;
            if terminal.json {
                terminal.json_document(&response)?;
                return Ok(());
            }
            terminal.note(&format!("removed environment {project}/{name}"));
            if *yes {
                terminal.note(REMOVAL_EFFECTS);
            }
            Ok(())
        }
    }
}

const REMOVAL_EFFECTS: &str = "Roles, API key scopes and invitations end with their environment, and a project's with its \
    last environment. Volumes, backups and a connected repository stay, and pass to a new project of the same name.";

async fn put_rules(
    session: &Session,
    environment: &str,
    request: &EnvironmentRequest,
) -> Result<(), Failure> {
    let path = environment_path(session, environment)?;
    let environment = session
        .client
        .put::<Environment>(&path, request, "cannot set the rules of the environment")
        .await?
        .value;
    if request.rules.require_login {
        site_warnings::down_nodes(session).await;
    }
    show(session, &environment)
}

fn environment_path(session: &Session, text: &str) -> Result<String, Failure> {
    let (project, environment) = resolve_environment(session, text)?;
    Ok(format!("/v1/projects/{project}/envs/{environment}"))
}

/// Returns the project and name of an environment given as `shop/prod`, or as `prod` in the default project.
fn resolve_environment(session: &Session, text: &str) -> Result<(Name, Name), Failure> {
    let (project, environment) = match text.split_once('/') {
        Some((project, environment)) => (Name::new(project).ok(), environment),
        None => (session.project_scope().project, text),
    };
    match (project, Name::new(environment)) {
        (Some(project), Ok(environment)) => Ok((project, environment)),
        (None, Ok(environment)) if !text.contains('/') => Err(Failure::new(
            Exit::Usage,
            format!("cannot determine the project of environment {environment}"),
        )
        .because("this directory has no project file, and the context has no default project")
        .hint(format!("use PROJECT/{environment}"))),
        _ => Err(Failure::new(
            Exit::Usage,
            format!("`{}` is not a valid environment name", escape_control(text)),
        )
        .hint("use ENV or PROJECT/ENV, such as `shop/prod`")),
    }
}

async fn list(
    session: &Session,
    project: Option<&Name>,
    environment: Option<&Name>,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let query: Vec<(&str, String)> = project
        .map(|project| ("project", project.to_string()))
        .into_iter()
        .collect();
    let mut environments: Page<Environment> = session
        .client
        .list("/v1/envs", &query, "cannot list the environments")
        .await?;
    environments
        .items
        .retain(|item| environment.is_none_or(|name| item.name == *name));
    if terminal.json {
        terminal.json_document(&environments)?;
        return Ok(());
    }
    if environments.items.is_empty() {
        terminal.note("no environments yet; the first deployment creates one\n  hint: optimus deploy --env staging");
        return Ok(());
    }
    let rows = environments.items.iter().map(|environment| {
        let releases: Vec<String> = environment
            .workloads
            .iter()
            .map(|w| format!("{} r{}", w.name, w.release))
            .collect();
        let ready: u32 = environment
            .workloads
            .iter()
            .map(|w| w.replicas_ready.min(w.replicas_desired))
            .sum();
        let wanted: u32 = environment
            .workloads
            .iter()
            .map(|w| w.replicas_desired)
            .sum();
        vec![
            format!("{}/{}", environment.project, environment.name),
            format!("{ready}/{wanted}"),
            environment.secret_count.to_string(),
            format_gates(environment),
            if releases.is_empty() {
                "-".into()
            } else {
                releases.join(", ")
            },
            escape_control(&environment.rules.description),
        ]
    });
    terminal.table(
        &[
            "ENVIRONMENT",
            "READY",
            "SECRETS",
            "PROTECTION",
            "WORKLOADS",
            "DESCRIPTION",
        ],
        rows.collect(),
    )?;
    Ok(())
}

/// Describes what currently gates deployments: a freeze, required approval, both or neither.
fn format_gates(environment: &Environment) -> String {
    let parts = [
        environment.frozen.as_ref().map(|_| "frozen"),
        environment.rules.protected.then_some("protected"),
    ];
    let parts: Vec<&str> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        "-".into()
    } else {
        parts.join(", ")
    }
}

fn show(session: &Session, environment: &Environment) -> Result<(), Failure> {
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(environment)?;
        return Ok(());
    }
    let Environment {
        project,
        name,
        rules,
        workloads,
        workload_count,
        secret_count,
        frozen,
        ..
    } = environment;
    let EnvironmentRules {
        description,
        defaults,
        maximum,
        protected,
        approve_within,
        windows,
        frozen: until,
        require_login,
        login_exempt,
        initial_variables,
        initial_build_variables,
    } = rules;
    let print_field = |label: &str, value: String| terminal.line(&format!("{label:<12} {value}"));
    print_field("environment", format!("{project}/{name}"))?;
    if !description.is_empty() {
        print_field("description", escape_control(description))?;
    }
    if *protected {
        print_field(
            "protected",
            format!("deployments require approval within {approve_within}"),
        )?;
    }
    if *require_login {
        print_field("login", "required for all services".to_owned())?;
    }
    for (name, value) in initial_variables {
        let build = if initial_build_variables.contains(name) {
            " and their builds"
        } else {
            ""
        };
        print_field(
            "variable",
            escape_control(&format!("{name}={value} (for new workloads{build})")),
        )?;
    }
    if !login_exempt.is_empty() {
        print_field("login exempt", escape_control(&login_exempt.join(", ")))?;
    }
    for window in windows {
        let explanation = window
            .why
            .as_deref()
            .map(|explanation| format!(": {}", escape_control(explanation)))
            .unwrap_or_default();
        print_field("freeze", format!("{window}{explanation}"))?;
    }
    if let Some(FrozenUntil {
        until,
        why: explanation,
    }) = until
    {
        print_field(
            "freeze",
            format!(
                "until {}{}",
                local_time(*until),
                explanation
                    .as_deref()
                    .map(|explanation| format!(": {}", escape_control(explanation)))
                    .unwrap_or_default()
            ),
        )?;
    }
    if let Some(reason) = frozen {
        print_field(
            "status",
            terminal
                .stdout_paint()
                .busy(&escape_control(&reason.message)),
        )?;
    }
    let ResourceDefaults {
        cpu,
        cpu_request,
        memory_request,
        memory_limit,
    } = defaults;
    let size = |size: &Option<Bytes>| size.map(Bytes::human);
    let limits = [
        (
            "default",
            "cpu request",
            cpu_request.map(|cpu| cpu.to_string()),
        ),
        ("default", "cpu", cpu.map(|cpu| cpu.to_string())),
        ("default", "memory request", size(memory_request)),
        ("default", "memory", size(memory_limit)),
        ("maximum", "cpu", maximum.cpu.map(|cpu| cpu.to_string())),
        ("maximum", "memory", size(&maximum.memory)),
        (
            "maximum",
            "replicas",
            maximum.replicas.map(|copies| copies.to_string()),
        ),
    ];
    for (label, resource, value) in limits {
        if let Some(value) = value {
            print_field(label, format!("{resource} {value}"))?;
        }
    }
    print_field("secrets", secret_count.to_string())?;
    for workload in workloads {
        print_field("workload", format_workload(workload))?;
    }
    let more = (*workload_count as usize).saturating_sub(workloads.len());
    if more > 0 {
        print_field("", format!("and {more} more"))?;
    }
    Ok(())
}

fn format_origin(origin: &Option<ReleaseOrigin>) -> String {
    origin
        .as_ref()
        .map(|origin| format!(", from {} release {}", origin.environment, origin.release))
        .unwrap_or_default()
}

fn format_workload(workload: &EnvironmentWorkload) -> String {
    let EnvironmentWorkload {
        name,
        release,
        replicas_desired: copies_wanted,
        replicas_ready: copies_ready,
        stopped,
        promoted_from,
        held: waiting,
    } = workload;
    let state = if *stopped {
        "stopped".to_owned()
    } else {
        format!("{copies_ready}/{copies_wanted} ready")
    };
    let waiting = waiting
        .as_ref()
        .map(|reason| {
            format!(
                "; a deployment is waiting: {}",
                escape_control(&reason.message)
            )
        })
        .unwrap_or_default();
    format!(
        "{name} release {release}{}, {state}{waiting}",
        format_origin(promoted_from)
    )
}

fn show_diff(session: &Session, diff: &EnvironmentDiff) -> Result<(), Failure> {
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(diff)?;
        return Ok(());
    }
    let EnvironmentDiff {
        from,
        to,
        workloads,
        secrets,
        rules,
        index: _,
    } = diff;
    let paint = terminal.stdout_paint();
    for WorkloadDiff {
        name,
        from: old,
        to: new,
        same_source,
        changes,
    } in workloads
    {
        let side = |environment: &Name, side: &ReleaseSide| {
            format!(
                "{environment} r{}{}",
                side.release,
                format_origin(&side.promoted_from)
            )
        };
        let summary = match (old, new) {
            (Some(old), Some(new)) => {
                let same = if *same_source {
                    "same project file"
                } else {
                    "different project files"
                };
                format!("{} | {}; {same}", side(from, old), side(to, new))
            }
            (Some(old), None) => format!("only in {}", side(from, old)),
            (None, Some(new)) => format!("only in {}", side(to, new)),
            (None, None) => continue,
        };
        terminal.line(&format!("{} {summary}", paint.bold(name.as_str())))?;
        print_changes(&terminal, changes)?;
    }
    let version = |version: &Option<u64>| {
        version.map_or_else(|| "none".to_owned(), |version| format!("version {version}"))
    };
    for secret in secrets {
        let line = format!(
            "{} {}: {} | {}",
            paint.bold("secret"),
            secret.name,
            version(&secret.from),
            version(&secret.to)
        );
        terminal.line(&line)?;
    }
    if !rules.is_empty() {
        terminal.line(&paint.bold("rules"))?;
        print_changes(&terminal, rules)?;
    }
    if workloads
        .iter()
        .all(|w| w.changes.is_empty() && w.from.is_some() && w.to.is_some())
        && secrets.is_empty()
        && rules.is_empty()
    {
        terminal.note(&format!("no differences between {from} and {to}"));
    }
    Ok(())
}

/// Prints the changed fields, one per line.
pub fn print_changes(terminal: &Terminal, changes: &[SpecChange]) -> Result<(), Failure> {
    let paint = terminal.stdout_paint();
    let brief = |value: &Option<String>| {
        value
            .as_deref()
            .map_or_else(|| "unset".to_owned(), escape_control)
    };
    for change in changes {
        terminal.line(&format!(
            "  {}: {} -> {}",
            change.field,
            paint.bad(&brief(&change.from)),
            paint.good(&brief(&change.to))
        ))?;
    }
    Ok(())
}
