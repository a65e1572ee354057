//! `optimus repo connect`: connects a git repository to a project.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use optimus_api_types::pipelines::{
    ConnectRepositoryRequest, ConnectRepositoryResponse, GitHostKind, PreviewSettings, Repository,
};
use optimus_api_types::v1::QuotaLimits;
use optimus_common::secret::SecretValue;
use optimus_common::{Bytes, Millicores, Name, Span};
use optimus_host::files::read_bounded;

use crate::client::Session;
use crate::commands::login::read_password;
use crate::project::project_name_from_dir;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;
use crate::ui::remote_text::escaped_line;

pub const EXAMPLES: &str = "Examples:
  optimus repo connect https://github.com/acme/shop --token-stdin --previews
  optimus repo connect git@git.example:acme/shop.git --poll 1m
  optimus repo connect https://github.com/acme/shop --allow-ref 'prod=main,tag:v*'
  optimus repo connect https://git.example/acme/mono --host gitea --dir api -p api";

const HOSTS: [GitHostKind; 4] = [
    GitHostKind::Github,
    GitHostKind::Gitea,
    GitHostKind::Gitlab,
    GitHostKind::Git,
];
/// Maximum size of the file given with `--known-hosts`.
const KNOWN_HOSTS_MAX: usize = 8 << 10;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Clone URL, over HTTPS or SSH
    url: String,
    /// Kind of git host: gitea includes Forgejo, and git is any other server [default: detected]
    #[arg(long, value_name = "KIND", value_parser = host_parser())]
    host: Option<GitHostKind>,
    /// Base URL of the host's API [default: derived from the URL]
    #[arg(long, value_name = "URL")]
    api_url: Option<String>,
    /// Directory of the project in the repository
    #[arg(long = "dir", value_name = "DIR")]
    directory: Option<String>,
    /// Branch to deploy [default: the repository's default branch]
    #[arg(long, value_name = "BRANCH")]
    branch: Option<String>,
    /// Environment to deploy to if the project file declares no stages [default: prod]
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    environment: Option<Name>,
    /// Variable that the new workloads of that environment start with (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    variable: Vec<(String, String)>,
    /// Like --variable, and also passed to the build
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    build_variable: Vec<(String, String)>,
    /// Read an access token from standard input, or prompt for it on a terminal
    #[arg(long)]
    token_stdin: bool,
    /// File with the host's SSH keys [default: trust the key seen on first use]
    #[arg(long, value_name = "FILE")]
    known_hosts: Option<PathBuf>,
    /// Poll the repository at this interval [default: 1m for a plain git host, otherwise 2m]
    #[arg(long, value_name = "TIME")]
    poll: Option<Span>,
    /// URL at which the git host reaches the cluster [default: the API domain]
    #[arg(long, value_name = "URL")]
    webhook_url: Option<String>,
    /// Role of the pipeline in the project [default: developer]
    #[arg(long, value_name = "ROLE")]
    role: Option<Name>,
    /// Environments that the pipeline may deploy to (repeatable) [default: all]
    #[arg(long = "allow-env", value_name = "ENV", value_delimiter = ',')]
    allowed_environments: Vec<Name>,
    /// Refs that may deploy to an environment, such as prod=main,tag:v* (repeatable) [default: no limit]
    #[arg(long = "allow-ref", value_name = "ENV=REFS", value_parser = parse_ref_rule)]
    ref_rules: Vec<(Name, String)>,
    /// Treat this user's pull requests like forks, as Dependabot's are (repeatable)
    #[arg(long = "untrusted-author", value_name = "USER", value_delimiter = ',')]
    untrusted_authors: Vec<String>,
    /// Do not prompt before widening the access of an existing connection
    #[arg(long, short)]
    yes: bool,
    /// Deploy each pull request to a preview environment
    #[arg(long)]
    previews: bool,
    /// Require login for all previews; `false` makes them public [default: true]
    #[arg(long, value_name = "BOOL", requires = "previews")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    preview_login: Option<bool>,
    /// Remove a preview this long after its last run [default: 7d]
    #[arg(long, value_name = "TIME", requires = "previews")]
    preview_expiry: Option<Span>,
    /// Maximum number of previews [default: 10]
    #[arg(long, value_name = "N", requires = "previews")]
    preview_max: Option<u32>,
    /// CPU quota of each preview, in cores
    #[arg(long, value_name = "CORES", requires = "previews")]
    preview_cpu: Option<Millicores>,
    /// Memory quota of each preview, such as 2G
    #[arg(long, value_name = "SIZE", requires = "previews")]
    preview_memory: Option<Bytes>,
    /// Replica quota of each preview [default: 10]
    #[arg(long, value_name = "N", requires = "previews")]
    preview_replicas: Option<u32>,
    /// Give previews the default environment's workers and jobs, and empty databases [default: true for a new connection]
    #[arg(long, value_name = "BOOL", requires = "previews")]
    preview_inherit: Option<bool>,
    /// Keep a comment with the preview's URLs on the pull request [default: true for a new connection]
    #[arg(long, value_name = "BOOL", requires = "previews")]
    preview_comment: Option<bool>,
    /// Stop the web services of idle previews [default: true for a new connection]
    #[arg(long, value_name = "BOOL", requires = "previews")]
    preview_scale_to_zero: Option<bool>,
    /// Deploy the branch at once, and not with the next poll
    #[arg(long)]
    deploy_now: bool,
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub(super) fn host_parser() -> impl TypedValueParser<Value = GitHostKind> {
    PossibleValuesParser::new(HOSTS.map(GitHostKind::as_str)).map(host_kind)
}

pub(super) fn read_token(terminal: &Terminal) -> Result<SecretValue, Failure> {
    read_password("Access token: ", terminal).map_err(|failure| Failure {
        summary: "cannot read an access token".into(),
        ..failure
    })
}

fn host_kind(name: String) -> GitHostKind {
    HOSTS
        .into_iter()
        .find(|kind| kind.as_str() == name)
        .unwrap_or(GitHostKind::Git)
}

fn parse_ref_rule(text: &str) -> Result<(Name, String), String> {
    let (environment, patterns) = text
        .split_once('=')
        .filter(|(_, patterns)| !patterns.contains('='))
        .ok_or("expected one environment and its refs, such as prod=main,tag:v*")?;
    let environment = Name::new(environment).map_err(|error| error.to_string())?;
    Ok((environment, patterns.to_owned()))
}

impl Args {
    fn allowed_refs(&self) -> BTreeMap<Name, Vec<String>> {
        let mut allowed: BTreeMap<Name, Vec<String>> = BTreeMap::new();
        for (environment, patterns) in &self.ref_rules {
            allowed
                .entry(environment.clone())
                .or_default()
                .extend(patterns.split_terminator(',').map(str::to_owned));
        }
        allowed
    }

    fn preview_settings(&self) -> PreviewSettings {
        let PreviewSettings {
            expiry, max, quota, ..
        } = PreviewSettings::default();
        PreviewSettings {
            enabled: true,
            require_login: self.preview_login,
            inherit: self.preview_inherit,
            comment: self.preview_comment,
            scale_to_zero: self.preview_scale_to_zero,
            expiry: self.preview_expiry.unwrap_or(expiry),
            max: self.preview_max.unwrap_or(max),
            quota: QuotaLimits {
                cpu: self.preview_cpu,
                memory: self.preview_memory,
                copies: self.preview_replicas.or(quota.copies),
                ..quota
            },
        }
    }
}

pub async fn run(session: &Session, args: &Args) -> Result<(), Failure> {
    let terminal = session.terminal;
    let project = session
        .scope
        .or(&session.defaults)
        .project
        .or_else(|| project_name_from_url(&args.url));
    let project = project.ok_or_else(|| {
        Failure::usage("cannot derive a project name from the URL").hint("pass --project NAME")
    })?;
    let request = ConnectRepositoryRequest {
        variables: args
            .variable
            .iter()
            .chain(&args.build_variable)
            .cloned()
            .collect(),
        build_variables: args
            .build_variable
            .iter()
            .map(|(name, _)| name.clone())
            .collect(),
        url: args.url.clone(),
        host: args.host,
        api_url: args.api_url.clone(),
        directory: args.directory.clone(),
        default_branch: args.branch.clone(),
        environment: args.environment.clone(),
        known_hosts: args
            .known_hosts
            .as_deref()
            .map(read_known_hosts)
            .transpose()?,
        token: args
            .token_stdin
            .then(|| read_token(&terminal))
            .transpose()?,
        poll_interval: args.poll,
        role: args.role.clone(),
        environments: args.allowed_environments.clone(),
        allowed_refs: args.allowed_refs(),
        untrusted_authors: args.untrusted_authors.clone(),
        previews: args.previews.then(|| args.preview_settings()),
        webhook_url: args.webhook_url.clone(),
        deploy_now: args.deploy_now,
    };
    let headline = format!("cannot connect a repository to project {project}");
    let warn = |warning: &String| {
        terminal.note_paragraph(&format!(
            "{} {}",
            terminal.stderr_paint().busy("warning:"),
            escaped_line(warning)
        ));
    };
    let widened = widened_access(session, &project, &request, &headline).await?;
    if !widened.is_empty() {
        widened.iter().for_each(warn);
        confirm_if_interactive(
            &terminal,
            args.yes,
            "This will replace the connection. Omitted settings will return to their defaults.",
        )?;
    }
    let response = session
        .client
        .post::<ConnectRepositoryResponse>(&super::path(&project), &request, &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    } else {
        super::print(&response.repository, terminal)?;
    }
    if let (Some(url), Some(secret), false) = (
        &response.webhook_url,
        &response.webhook_secret,
        terminal.json,
    ) {
        terminal.note_paragraph(
            "\nAdd this webhook at the git host, with JSON payloads for pushes and pull requests. No other command shows the secret.",
        );
        terminal.line(&format!("webhook URL     {}", escaped_line(url)))?;
        terminal.line(&format!("webhook secret  {}", escaped_line(secret)))?;
    }
    response
        .warnings
        .iter()
        .filter(|warning| !widened.contains(warning))
        .for_each(warn);
    // The first poll runs the default branch, so a manual run would deploy the same commit twice.
    let hint = match args.deploy_now || response.repository.settings.poll_interval.is_some() {
        true => {
            format!("runs start automatically; list them with `optimus pipelines -p {project}`")
        }
        false => format!(
            "a commit that has had no run is deployed within minutes; to start now, run `optimus pipelines run -p {project}`"
        ),
    };
    terminal.note(&format!(
        "connected the repository to project {project}\n  hint: {hint}"
    ));
    Ok(())
}

/// Returns the access that the request would add to an existing connection, without changing anything.
async fn widened_access(
    session: &Session,
    project: &Name,
    request: &ConnectRepositoryRequest,
    headline: &str,
) -> Result<Vec<String>, Failure> {
    let client = &session.client;
    let path = super::path(project);
    if client
        .get::<Repository>(&path, &[], headline)
        .await
        .is_err()
    {
        return Ok(Vec::new());
    }
    let dry_run = [("dry_run", "true".to_owned())];
    let response = client
        .post_query::<ConnectRepositoryResponse>(&path, &dry_run, request, headline)
        .await?;
    Ok(response.value.widened_access)
}

fn read_known_hosts(path: &Path) -> Result<String, Failure> {
    let failed = |cause: String| {
        Failure::usage(format!("cannot read the host keys in {}", path.display())).because(cause)
    };
    let bytes = read_bounded(path, KNOWN_HOSTS_MAX).map_err(|error| failed(error.to_string()))?;
    String::from_utf8(bytes).map_err(|_| failed("it is not UTF-8 text".into()))
}

/// Derives a project name from the repository's name, as `optimus deploy --git` does.
fn project_name_from_url(url: &str) -> Option<Name> {
    let name = url.trim_end_matches('/').rsplit(['/', ':']).next()?;
    project_name_from_dir(Path::new(name.trim_end_matches(".git")))
}
