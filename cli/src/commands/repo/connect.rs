//! `optimus repo connect`: connects a git repository to a project.

use std::path::{Path, PathBuf};

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use optimus_api_types::pipelines::{
    ConnectRepositoryRequest, ConnectRepositoryResponse, GitHostKind, PreviewSettings,
};
use optimus_api_types::v1::QuotaLimits;
use optimus_common::{Bytes, Millicores, Name, Span};
use optimus_host::files::read_bounded;

use crate::client::Session;
use crate::commands::login::read_password;
use crate::project::project_name_from_dir;
use crate::ui::error::Failure;
use crate::ui::remote_text::escaped_line;

pub const EXAMPLES: &str = "Examples:
  optimus repo connect https://github.com/acme/shop --token-stdin --previews
  optimus repo connect git@git.example:acme/shop.git --poll 1m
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
    #[arg(long, value_name = "KIND", value_parser = PossibleValuesParser::new(HOSTS.map(GitHostKind::as_str)).map(host_kind))]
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
    /// Read an access token from standard input, or prompt for it on a terminal
    #[arg(long)]
    token_stdin: bool,
    /// File with the host's SSH keys [default: trust the key seen on first use]
    #[arg(long, value_name = "FILE")]
    known_hosts: Option<PathBuf>,
    /// Poll the repository at this interval [default: 1m for a plain git host, otherwise off]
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
    /// Deploy each pull request to a preview environment
    #[arg(long)]
    previews: bool,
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
}

fn host_kind(name: String) -> GitHostKind {
    HOSTS
        .into_iter()
        .find(|kind| kind.as_str() == name)
        .unwrap_or(GitHostKind::Git)
}

impl Args {
    fn preview_settings(&self) -> PreviewSettings {
        let PreviewSettings {
            enabled: _,
            expiry,
            max,
            quota,
        } = PreviewSettings::default();
        PreviewSettings {
            enabled: true,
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
    let read_token = || {
        read_password("Access token: ", &terminal).map_err(|failure| Failure {
            summary: "cannot read an access token".into(),
            ..failure
        })
    };
    let request = ConnectRepositoryRequest {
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
        token: args.token_stdin.then(read_token).transpose()?,
        poll_interval: args.poll,
        role: args.role.clone(),
        environments: args.allowed_environments.clone(),
        previews: args.previews.then(|| args.preview_settings()),
        webhook_url: args.webhook_url.clone(),
    };
    let headline = format!("cannot connect a repository to project {project}");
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
    for warning in &response.warnings {
        terminal.note_paragraph(&format!(
            "{} {}",
            terminal.stderr_paint().busy("warning:"),
            escaped_line(warning)
        ));
    }
    // The first poll runs the default branch, so a manual run would deploy the same commit twice.
    let hint = match response.repository.settings.poll_interval {
        Some(_) => {
            format!("runs start automatically; list them with `optimus pipelines -p {project}`")
        }
        None => format!("push a commit, or run `optimus pipelines run -p {project}`"),
    };
    terminal.note(&format!(
        "connected the repository to project {project}\n  hint: {hint}"
    ));
    Ok(())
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
