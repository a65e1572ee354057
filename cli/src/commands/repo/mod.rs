//! `optimus repo`: connects git repositories to projects, and shows the connections.

mod connect;
mod token;

use optimus_api_types::pipelines::{Repository, RepositoryFailure};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::Name;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure};
use crate::ui::format::local_time;
use crate::ui::output::{Terminal, format_age, now};
use crate::ui::remote_text::escaped_line;

pub const EXAMPLES: &str = "Examples:
  optimus repo                     # List the connected repositories
  optimus repo show -p shop        # Show the settings of one connection
  optimus repo connect https://github.com/acme/shop --token-stdin";

const CONNECT_HINT: &str = "optimus repo connect URL";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<RepoCommand>,
    /// Project of the repository
    #[arg(long, short = 'p', value_name = "PROJECT", global = true)]
    project: Option<Name>,
}

#[derive(Debug, clap::Subcommand)]
enum RepoCommand {
    /// List the connected repositories
    #[command(after_help = "Examples:\n  optimus repo ls")]
    Ls,
    /// Connect a repository to a project, or replace the settings of its connection
    #[command(after_help = connect::EXAMPLES)]
    Connect(Box<connect::Args>),
    /// Show the settings and status of a connection
    #[command(after_help = "Examples:\n  optimus repo show -p shop")]
    Show,
    /// Remove a connection with its runs and previews; deployed workloads keep running
    #[command(after_help = "Examples:\n  optimus repo disconnect -p shop")]
    Disconnect {
        /// If the repository is already disconnected, stop waiting for the removal of its jobs and previews
        #[arg(long)]
        force: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Store a git host's access token once, and grant it to projects
    #[command(subcommand, after_help = token::EXAMPLES)]
    Token(token::Command),
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(
        global,
        &ScopeArgs {
            project: args.project.clone(),
            environment: None,
        },
        terminal,
    )?;
    match args.what.as_ref().unwrap_or(&RepoCommand::Ls) {
        RepoCommand::Ls => list(&session).await,
        RepoCommand::Connect(args) => connect::run(&session, args).await,
        RepoCommand::Show => show(&session).await,
        RepoCommand::Token(command) => token::run(&session, command).await,
        RepoCommand::Disconnect { force, yes } => disconnect(&session, *force, *yes).await,
    }
}

fn path(project: &Name) -> String {
    format!("/v1/projects/{project}/repository")
}

async fn fetch_repositories(session: &Session) -> Result<Page<Repository>, Failure> {
    session
        .client
        .list(
            "/v1/repositories",
            &session.scope.query(),
            "cannot list the repositories",
        )
        .await
}

/// Returns the project from `--project`, the project file or the context, or else the only one with a repository.
pub(super) async fn select_project(session: &Session) -> Result<Name, Failure> {
    if let Some(project) = session.scope.or(&session.defaults).project {
        return Ok(project);
    }
    match fetch_repositories(session).await?.items.as_slice() {
        [only] => Ok(only.project.clone()),
        [] => Err(Failure::new(Exit::NotFound, "no repository is connected").hint(CONNECT_HINT)),
        _ => session.project_scope().project.ok_or_else(|| {
            Failure::usage("several projects have a repository")
                .hint("pass --project NAME; `optimus repo` lists the projects")
        }),
    }
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page = fetch_repositories(session).await?;
    if terminal.json {
        return Ok(terminal.json_document(&page)?);
    }
    if page.items.is_empty() {
        terminal.note(&format!(
            "no connected repositories\n  hint: {CONNECT_HINT}"
        ));
        return Ok(());
    }
    let row = |repository: &Repository| {
        let settings = &repository.settings;
        vec![
            repository.project.to_string(),
            escaped_line(&settings.url),
            escaped_line(&settings.default_branch),
            settings.host.as_str().to_owned(),
            if settings.previews.enabled {
                "on"
            } else {
                "off"
            }
            .to_owned(),
            errors(repository).join("; "),
        ]
    };
    Ok(terminal.table(
        &["PROJECT", "URL", "BRANCH", "HOST", "PREVIEWS", "ERROR"],
        page.items.iter().map(row).collect(),
    )?)
}

fn errors(repository: &Repository) -> Vec<String> {
    let describe = |(action, failure): (&str, &Option<RepositoryFailure>)| {
        let RepositoryFailure { since, error } = failure.as_ref()?;
        Some(format!(
            "{action} has failed for {}: {}",
            format_age(now().since(*since)),
            escaped_line(error)
        ))
    };
    [
        ("polling", &repository.poll_failure),
        ("sending statuses", &repository.report_failure),
        ("commenting", &repository.comment_failure),
    ]
    .into_iter()
    .filter_map(describe)
    .collect()
}

async fn show(session: &Session) -> Result<(), Failure> {
    let project = select_project(session).await?;
    let headline = format!("cannot show the repository of project {project}");
    let repository = session
        .client
        .get::<Repository>(&path(&project), &[], &headline)
        .await?
        .value;
    if session.terminal.json {
        Ok(session.terminal.json_document(&repository)?)
    } else {
        print(&repository, session.terminal)
    }
}

fn print(repository: &Repository, terminal: Terminal) -> Result<(), Failure> {
    let settings = &repository.settings;
    let previews = &repository.settings.previews;
    let allowed = match settings.environments.as_slice() {
        [] => "all environments".to_owned(),
        names => names
            .iter()
            .map(Name::as_str)
            .collect::<Vec<_>>()
            .join(", "),
    };
    let previews = if previews.enabled {
        format!(
            "at most {}; each expires after {}{}",
            previews.max,
            previews.expiry,
            if previews.require_login == Some(true) {
                "; login required"
            } else {
                "; public"
            }
        )
    } else {
        "off".to_owned()
    };
    let fields = [
        ("project", Some(repository.project.to_string())),
        (
            "repository",
            Some(format!("{} ({})", settings.url, settings.host.as_str())),
        ),
        ("directory", settings.directory.clone()),
        ("branch", Some(settings.default_branch.clone())),
        ("environment", Some(settings.environment.to_string())),
        (
            "identity",
            Some(format!(
                "{}, with role {} in {allowed}",
                repository.identity, settings.role
            )),
        ),
        (
            "token",
            Some(match &repository.git_host {
                Some(host) => format!("granted by git host {host}"),
                None if repository.has_token => "stored".to_owned(),
                None => "none".to_owned(),
            }),
        ),
        (
            "deploy key",
            repository
                .deploy_key
                .as_ref()
                .map(|key| key.trim().to_owned()),
        ),
        (
            "webhook",
            repository
                .webhook_registered
                .then(|| "registered".to_owned()),
        ),
        (
            "polling",
            settings
                .poll_interval
                .map(|interval| format!("every {interval}")),
        ),
        ("previews", Some(previews)),
        (
            "untrusted",
            Some(settings.untrusted_authors.join(", ")).filter(|names| !names.is_empty()),
        ),
        (
            "connected",
            Some(format!(
                "{} by {}",
                local_time(repository.changed_at),
                repository.connected_by
            )),
        ),
    ];
    let access = repository
        .deploy_access
        .iter()
        .map(|line| ("deploys to", Some(line.clone())));
    for (key, value) in fields.into_iter().chain(access).chain(
        errors(repository)
            .into_iter()
            .map(|error| ("error", Some(error))),
    ) {
        if let Some(value) = value {
            terminal.paragraph(&format!("{key:<12} {}", escaped_line(&value)))?;
        }
    }
    Ok(())
}

async fn disconnect(session: &Session, force: bool, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let project = select_project(session).await?;
    let warning = format!(
        "This will disconnect the repository of project {project}, and remove its pipeline runs and preview environments. \
         Other workloads will keep running."
    );
    confirm_if_interactive(&terminal, yes, &warning)?;
    let headline = format!("cannot disconnect the repository of project {project}");
    let query = Vec::from_iter(force.then(|| ("force", "true".to_owned())));
    let response = session
        .client
        .delete_query::<RemoveResponse>(&path(&project), &query, &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    }
    terminal.note(&format!("disconnected the repository of project {project}"));
    Ok(())
}
