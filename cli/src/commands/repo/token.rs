//! `optimus repo token`: stores the access token of a git host, and grants it to projects.

use optimus_api_types::git_hosts::{GitHost, GitHostGrantRequest, GitHostRequest};
use optimus_api_types::pipelines::GitHostKind;
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::Name;

use super::connect::{host_parser, read_token};
use crate::client::Session;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::Failure;
use crate::ui::remote_text::escaped_line;

pub const EXAMPLES: &str = "Examples:
  optimus repo token add github https://github.com
  optimus repo token grant github acme/shop 'acme-libs/*' -p shop
  optimus repo token ls";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the git hosts that have a stored token, with their grants
    #[command(after_help = "Examples:\n  optimus repo token ls")]
    Ls,
    /// Store or replace a git host's token, which is read from standard input or a prompt
    #[command(after_help = "Examples:\n  optimus repo token add github https://github.com")]
    Add {
        /// Name for the git host
        name: Name,
        /// Website of the git host
        url: String,
        /// Kind of git host: gitea includes Forgejo [default: detected]
        #[arg(long, value_name = "KIND", value_parser = host_parser())]
        host: Option<GitHostKind>,
        /// Base URL of the host's API [default: derived from the URL]
        #[arg(long, value_name = "URL")]
        api_url: Option<String>,
    },
    /// Set the repositories for which a project may use the token, including its submodules
    #[command(after_help = "Examples:\n  optimus repo token grant github acme/shop -p shop")]
    Grant {
        /// Name of the git host
        name: Name,
        /// Repositories such as acme/shop, or the patterns acme/* and *
        #[arg(required = true)]
        repositories: Vec<String>,
    },
    /// Revoke a project's grant
    #[command(after_help = "Examples:\n  optimus repo token revoke github -p shop")]
    Revoke {
        /// Name of the git host
        name: Name,
    },
    /// Delete a git host's token; the connections that use it lose their access
    #[command(after_help = "Examples:\n  optimus repo token rm github")]
    Rm {
        /// Name of the git host
        name: Name,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub async fn run(session: &Session, command: &Command) -> Result<(), Failure> {
    let terminal = session.terminal;
    let client = &session.client;
    match command {
        Command::Ls => {
            let page: Page<GitHost> = client
                .list("/v1/git-hosts", &[], "cannot list the git hosts")
                .await?;
            match terminal.json {
                true => Ok(terminal.json_document(&page)?),
                false => print(session, &page.items),
            }
        }
        Command::Add {
            name,
            url,
            host,
            api_url,
        } => {
            let request = GitHostRequest {
                url: url.clone(),
                kind: *host,
                api_url: api_url.clone(),
                token: read_token(&terminal)?,
            };
            let headline = format!("cannot store the token of git host {name}");
            let host = client
                .post(&format!("/v1/git-hosts/{name}"), &request, &headline)
                .await?
                .value;
            print_one(session, host)
        }
        Command::Grant { name, repositories } => grant(session, name, repositories.clone()).await,
        Command::Revoke { name } => grant(session, name, vec![]).await,
        Command::Rm { name, yes } => {
            let warning = format!(
                "This will delete the token of git host {name}. The connections that use it will lose their access."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            let headline = format!("cannot delete the token of git host {name}");
            let response = client
                .delete::<RemoveResponse>(&format!("/v1/git-hosts/{name}"), &headline)
                .await?
                .value;
            if terminal.json {
                terminal.json_document(&response)?;
            }
            terminal.note(&match response.changed {
                true => format!("deleted the token of git host {name}"),
                false => format!("git host {name} has no stored token"),
            });
            Ok(())
        }
    }
}

async fn grant(session: &Session, name: &Name, repositories: Vec<String>) -> Result<(), Failure> {
    let project = (session.scope.project.clone())
        .ok_or_else(|| Failure::usage("no project was specified").hint("pass --project NAME"))?;
    let headline = format!("cannot change the grant of project {project}");
    let request = GitHostGrantRequest {
        project,
        repositories,
    };
    let host = session
        .client
        .post(&format!("/v1/git-hosts/{name}:grant"), &request, &headline)
        .await?
        .value;
    print_one(session, host)
}

fn print_one(session: &Session, host: GitHost) -> Result<(), Failure> {
    match session.terminal.json {
        true => Ok(session.terminal.json_document(&host)?),
        false => print(session, &[host]),
    }
}

fn print(session: &Session, hosts: &[GitHost]) -> Result<(), Failure> {
    let row = |host: &GitHost| {
        let grants: Vec<String> = (host.grants.iter())
            .map(|(project, names)| format!("{project}: {}", names.join(" ")))
            .collect();
        vec![
            host.name.to_string(),
            escaped_line(&host.url),
            host.kind.as_str().to_owned(),
            escaped_line(&grants.join("; ")),
        ]
    };
    Ok(session.terminal.table(
        &["NAME", "URL", "HOST", "GRANTS"],
        hosts.iter().map(row).collect(),
    )?)
}
