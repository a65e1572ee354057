//! `optimus template`: searches and installs one-click templates, and manages their sources.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use optimus_api_types::v1::{
    NoteSeverity, ReadComposeRequest, ReadComposeResponse, RemoveResponse, Stack, Template,
    TemplateSource, TemplateSourceRequest,
};
use optimus_common::Name;
use optimus_common::text::counted;
use optimus_import::ImportedSecret;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::project::project_name_from_dir;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::local_time;
use crate::ui::output::Terminal;
use crate::ui::wait::WaitNotice;

pub const EXAMPLES: &str = "Examples:
  optimus template source add apps https://git.example/templates.git
  optimus template search wiki
  optimus template install apps/bookstack --project wiki --env prod";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SOURCES: &str = "/v1/template-sources";
/// The Compose setting that `--backup` adds.
const BACKUP: &str = "x-optimus: {backup: daily}";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: TemplateCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TemplateCommand {
    /// List the templates that match all words
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  optimus template search\n  optimus template search git server"
    )]
    Search {
        /// Words to find in the name, description or tags
        words: Vec<String>,
    },
    /// Deploy a template and wait until it is ready
    #[command(
        after_help = "Examples:\n  optimus template install gitea --dry-run\n  optimus template install apps/gitea -p git --set TZ=Europe/Berlin"
    )]
    Install(InstallArgs),
    /// Manage the git repositories that templates come from
    #[command(subcommand, after_help = "Examples:\n  optimus template source ls")]
    Source(SourceCommand),
}

#[derive(Debug, clap::Args)]
struct InstallArgs {
    /// `name` or `source/name`; the project is named after it by default
    template: String,
    /// Set a variable (repeatable); without a value, it is read from the shell
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = parse_variable)]
    set: Vec<(String, String)>,
    /// Set a daily backup schedule, in place of the cluster's default
    #[arg(long)]
    backup: bool,
    /// Print the project file, variables and notes without deploying
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt before changing a stack that already exists
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Subcommand)]
enum SourceCommand {
    /// List the template sources
    #[command(after_help = "Examples:\n  optimus template source ls")]
    Ls,
    /// Add a public repository in Coolify's or Dokploy's layout
    #[command(
        after_help = "Examples:\n  optimus template source add apps https://git.example/templates.git"
    )]
    Add {
        /// Name of the source
        name: Name,
        /// HTTPS clone URL
        url: String,
        /// Branch to read [default: the repository's default branch]
        #[arg(long)]
        branch: Option<String>,
    },
    /// Fetch the newest templates of a source
    #[command(after_help = "Examples:\n  optimus template source update apps")]
    Update {
        /// Name of the source
        name: Name,
    },
    /// Remove a source; installed applications keep running
    #[command(after_help = "Examples:\n  optimus template source rm apps")]
    Rm {
        /// Name of the source
        name: Name,
    },
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => std::env::var(text)
            .map(|value| (text.to_owned(), value))
            .map_err(|_| "the shell has no such variable; use NAME=VALUE".to_owned()),
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match &args.what {
        TemplateCommand::Search { words } => search(&session, &words.join(" ")).await,
        TemplateCommand::Install(args) => Box::pin(install(&session, args)).await,
        TemplateCommand::Source(SourceCommand::Ls) => list_sources(&session).await,
        TemplateCommand::Source(SourceCommand::Add { name, url, branch }) => {
            fetch(
                &session,
                name,
                &TemplateSourceRequest {
                    url: url.clone(),
                    branch: branch.clone(),
                },
            )
            .await
        }
        TemplateCommand::Source(SourceCommand::Update { name }) => {
            let TemplateSource { url, branch, .. } = get_source(&session, name).await?;
            fetch(&session, name, &TemplateSourceRequest { url, branch }).await
        }
        TemplateCommand::Source(SourceCommand::Rm { name }) => {
            get_source(&session, name).await?;
            let response = session
                .client
                .delete::<RemoveResponse>(
                    &format!("{SOURCES}/{name}"),
                    "cannot remove the template source",
                )
                .await?;
            if terminal.json {
                terminal.json_document(&response.value)?;
            }
            terminal.note(&format!("removed template source {name}"));
            Ok(())
        }
    }
}

async fn search(session: &Session, words: &str) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page = session
        .client
        .list::<Template>(
            "/v1/templates",
            &[("search", words.to_owned())],
            "cannot list the templates",
        )
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
    } else if page.items.is_empty() {
        terminal.note("no templates found\n  hint: `optimus template source ls` lists the sources");
    } else {
        let rows = page.items.iter().map(|template| {
            vec![
                escape_control(&template.id),
                escape_control(&match template.needs.is_empty() {
                    true => template.description.clone(),
                    false => format!("[needs a change] {}", template.description),
                }),
            ]
        });
        terminal.table(&["TEMPLATE", "DESCRIPTION"], rows.collect())?;
    }
    Ok(())
}

async fn list_sources(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page = session
        .client
        .list::<TemplateSource>(SOURCES, &[], "cannot list the template sources")
        .await?;
    let row = |source: &TemplateSource| {
        let status = match (&source.error, source.fetched_at) {
            (Some(error), _) => format!("failed: {}", escape_control(error)),
            (None, Some(at)) if !source.fetching => format!("fetched {}", local_time(at)),
            _ => "fetching".to_owned(),
        };
        vec![
            source.name.to_string(),
            escape_control(&source.url),
            source.templates.to_string(),
            status,
        ]
    };
    if terminal.json {
        terminal.json_document(&page)?;
    } else if page.items.is_empty() {
        terminal.note("no template sources yet\n  hint: an administrator can run `optimus template source add NAME URL`");
    } else {
        terminal.table(
            &["SOURCE", "URL", "TEMPLATES", "STATUS"],
            page.items.iter().map(row).collect(),
        )?;
    }
    Ok(())
}

async fn get_source(session: &Session, name: &Name) -> Result<TemplateSource, Failure> {
    let response = session
        .client
        .get(
            &format!("{SOURCES}/{name}"),
            &[],
            "cannot read the template source",
        )
        .await?;
    Ok(response.value)
}

/// Requests a fetch and waits for its end. The server limits how long a fetch can take.
async fn fetch(
    session: &Session,
    name: &Name,
    request: &TemplateSourceRequest,
) -> Result<(), Failure> {
    let headline = format!("cannot fetch template source {name}");
    let mut source: TemplateSource = session
        .client
        .post(&format!("{SOURCES}/{name}"), request, &headline)
        .await?
        .value;
    let mut notice = WaitNotice::start();
    while source.fetching {
        notice.report(&format!(
            "waiting for the server to fetch {}",
            escape_control(&source.url)
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
        source = get_source(session, name).await?;
    }
    if session.terminal.json {
        session.terminal.json_document(&source)?;
    }
    if let Some(error) = &source.error {
        return Err(Failure::new(Exit::Failed, headline)
            .because(escape_control(error))
            .hint(format!("add it again with another URL, or remove it with `optimus template source rm {name}`")));
    }
    session.terminal.note(&format!(
        "source {name} has {}; list them with `optimus template search`",
        counted(source.templates as usize, "template")
    ));
    Ok(())
}

async fn find_template(session: &Session, text: &str) -> Result<Template, Failure> {
    let mut found = session
        .client
        .list::<Template>(
            "/v1/templates",
            &[("search", text.to_owned())],
            "cannot find the template",
        )
        .await?
        .items;
    found.retain(|template| template.id == text || template.name == text);
    let text = escape_control(text);
    match found.as_slice() {
        [one] => Ok(one.clone()),
        [] => Err(
            Failure::new(Exit::NotFound, format!("template {text} not found"))
                .hint("`optimus template search WORD` lists the templates"),
        ),
        several => {
            let ids: Vec<&str> = several
                .iter()
                .map(|template| template.id.as_str())
                .collect();
            Err(
                Failure::usage(format!("several sources have a template {text}")).hint(format!(
                    "specify one of: {}",
                    escape_control(&ids.join(", "))
                )),
            )
        }
    }
}

/// Prints what would break or differ, and counts the other notes unless `all` is set.
fn print_notes(terminal: &Terminal, read: &ReadComposeResponse, all: bool) {
    let lines: Vec<String> = match &read.project {
        Some(project) if !all => project.warnings.clone(),
        _ => {
            let label = |severity| {
                if severity == NoteSeverity::Breaks {
                    "will not work: "
                } else {
                    ""
                }
            };
            read.notes
                .iter()
                .map(|note| {
                    format!(
                        "{}{}: {}",
                        label(note.severity),
                        note.location,
                        note.message
                    )
                })
                .collect()
        }
    };
    for mut line in lines {
        // A template has no directory in which a user could put that file.
        line = line.replace("set it in .env", "set it with --set NAME=VALUE");
        terminal.note(&format!(
            "{} {}",
            terminal.stderr_paint().busy("warning:"),
            escape_control(&line)
        ));
    }
}

async fn install(session: &Session, args: &InstallArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let template = find_template(session, &args.template).await?;
    let project = args
        .scope
        .project
        .clone()
        .or_else(|| project_name_from_dir(Path::new(&template.name)));
    let project = project.ok_or_else(|| {
        Failure::usage("the template's name is not a valid project name").hint("specify --project")
    })?;
    let environment = args
        .scope
        .environment
        .clone()
        .unwrap_or_else(|| Name::new("dev").expect("the literal is a valid name"));
    let base = format!("/v1/projects/{project}/envs/{environment}");
    let headline = format!("cannot install {}", escape_control(&template.id));
    let variables: BTreeMap<String, String> = args.set.iter().cloned().collect();
    let overrides = args
        .backup
        .then(|| ("compose.override.yaml".to_owned(), BACKUP.to_owned()));
    let request = ReadComposeRequest {
        project,
        environment,
        files: overrides.into_iter().collect(),
        template: Some(template.id),
        variables,
    };
    let read: ReadComposeResponse = session
        .client
        .post("/v1/compose-files:read", &request, &headline)
        .await?
        .value;
    print_notes(&terminal, &read, args.dry_run);
    let unset = read.variables.iter().filter(|variable| {
        request
            .variables
            .get(&variable.name)
            .is_none_or(String::is_empty)
    });
    let Some(converted) = &read.project else {
        let flags: Vec<String> = unset
            .filter(|variable| variable.required)
            .map(|variable| format!("--set {}=VALUE", variable.name))
            .collect();
        return Err(Failure::usage(headline)
            .because("required variables have no value")
            .hint(format!("add {}", escape_control(&flags.join(" ")))));
    };
    if args.dry_run {
        let names: Vec<&str> = unset.map(|variable| variable.name.as_str()).collect();
        if !names.is_empty() {
            terminal.note(&format!(
                "optional variables for --set: {}",
                escape_control(&names.join(", "))
            ));
        }
        if terminal.json {
            terminal.json_document(&converted.request)?;
            return Ok(());
        }
        for line in converted.source.as_deref().unwrap_or_default().lines() {
            terminal.line(&escape_control(line))?;
        }
        return Ok(());
    }
    match session
        .client
        .get::<Stack>(&format!("{base}/stack"), &[], &headline)
        .await
    {
        Ok(stack) if !stack.value.workloads.is_empty() => {
            let warning = format!(
                "{}/{} already has workloads. This will replace those that the template also names; --project installs it elsewhere.",
                request.project, request.environment
            );
            confirm_required(&terminal, args.yes, &warning)?;
        }
        Err(failure) if failure.exit != Exit::NotFound => return Err(failure),
        _ => {}
    }
    let mut secrets = BTreeMap::new();
    let mut options = super::deploy::Options::default();
    for secret in &converted.secrets {
        let name = &secret.name;
        // A volume may depend on the stored password, so a template's default does not replace it.
        if secret.exists && !request.variables.contains_key(name) {
            terminal.note(&format!("kept the existing secret {name}"));
            continue;
        }
        // The user has named this value on the command line.
        (options.accept).extend(
            secret
                .exists
                .then_some(optimus_api_types::v1::HazardName::ReplacedSecret),
        );
        let imported = ImportedSecret {
            value: Some(secret.value.clone()),
            origin: "the template's variables".to_owned(),
        };
        secrets.insert(name.clone(), imported);
    }
    super::deploy::deploy(
        session,
        converted.request.clone(),
        &secrets,
        args.wait.limit(),
        options,
    )
    .await
}
