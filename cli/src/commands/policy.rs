//! `optimus policy`: grants privileges to workloads, and forbids them in projects.

use std::collections::BTreeMap;

use optimus_api_types::security_policy::{GrantRequest, SecurityPolicyStatus};
use optimus_common::privilege::Privilege;
use optimus_common::{Name, WorkloadKey};

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::{Terminal, pluralize};

pub const EXAMPLES: &str = "Examples:
  optimus policy grant shop/prod/web mount:/srv/media
  optimus policy forbid shop root sandbox-none host-mounts
  optimus policy show shop  # Also lists grants and violations
  optimus policy allow shop host-mounts";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, clap::Subcommand)]
enum PolicyCommand {
    /// Show a project's security policy, its grants and the workloads that violate it
    #[command(after_help = "Examples:\n  optimus policy show shop")]
    Show {
        /// The project
        project: Name,
    },
    /// Let developers and pipelines deploy a workload with privileges
    #[command(
        after_help = "Examples:\n  optimus policy grant shop/prod/web root sandbox-none\n  optimus policy grant shop/prod/proxy network:host mount-ro:/run/docker.sock"
    )]
    Grant(GrantArgs),
    /// Revoke a grant; a workload keeps what it uses until it is deployed without it
    #[command(after_help = "Examples:\n  optimus policy revoke shop/prod/web root")]
    Revoke(GrantArgs),
    /// Forbid privileges; running replicas are not stopped
    #[command(after_help = "Examples:\n  optimus policy forbid shop root sandbox-none host-mounts")]
    Forbid(ChangeArgs),
    /// Stop forbidding privileges; they still need a grant
    #[command(after_help = "Examples:\n  optimus policy allow shop host-mounts")]
    Allow(ChangeArgs),
}

#[derive(Debug, clap::Args)]
struct ChangeArgs {
    /// The project
    project: Name,
    /// The privileges to change
    #[arg(required = true, value_delimiter = ',')]
    privileges: Vec<Rule>,
}

#[derive(Debug, clap::Args)]
struct GrantArgs {
    /// The workload, as project/env/name; it need not exist yet
    #[arg(value_parser = parse_workload)]
    workload: WorkloadKey,
    /// root, user:NAME, sandbox-none, network:NAME, mount:PATH, mount-ro:PATH, device:PATH, device-ro:PATH, capability:NAME,
    /// backup:PATH, privileged, host-pid or host-root
    #[arg(required = true)]
    privileges: Vec<Privilege>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Rule {
    Root,
    SandboxNone,
    HostMounts,
}

impl Rule {
    fn field(self) -> &'static str {
        match self {
            Rule::Root => "forbid_root",
            Rule::SandboxNone => "forbid_sandbox_none",
            Rule::HostMounts => "forbid_host_mounts",
        }
    }
}

fn parse_workload(text: &str) -> Result<WorkloadKey, &'static str> {
    let names: Option<Vec<Name>> = text.split('/').map(|part| Name::new(part).ok()).collect();
    match names.as_deref() {
        Some([project, environment, workload]) => Ok(WorkloadKey {
            project: project.clone(),
            environment: environment.clone(),
            workload: workload.clone(),
        }),
        _ => Err("use project/env/name, such as shop/prod/web"),
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let client = &session.client;
    let path = |project: &Name| format!("/v1/projects/{project}/security-policy");
    let response = match &args.command {
        PolicyCommand::Show { project } => {
            client
                .get::<SecurityPolicyStatus>(&path(project), &[], "cannot read the security policy")
                .await?
        }
        PolicyCommand::Grant(grant) | PolicyCommand::Revoke(grant) => {
            let verb = match args.command {
                PolicyCommand::Grant(_) => "grant",
                _ => "revoke",
            };
            let key = &grant.workload;
            let request = GrantRequest {
                environment: key.environment.clone(),
                workload: key.workload.clone(),
                privileges: grant.privileges.iter().cloned().collect(),
            };
            let path = format!("{}:{verb}", path(&key.project));
            let headline = format!("cannot {verb} the privileges of {key}");
            client.post(&path, &request, &headline).await?
        }
        PolicyCommand::Forbid(change) | PolicyCommand::Allow(change) => {
            let forbids = matches!(args.command, PolicyCommand::Forbid(_));
            let patch: BTreeMap<_, _> = change
                .privileges
                .iter()
                .map(|privilege| (privilege.field(), forbids))
                .collect();
            client
                .patch(
                    &path(&change.project),
                    &patch,
                    "cannot change the security policy",
                )
                .await?
        }
    };
    show(&response.value, terminal)
}

fn show(status: &SecurityPolicyStatus, terminal: Terminal) -> Result<(), Failure> {
    if terminal.json {
        terminal.json_document(status)?;
        return Ok(());
    }
    terminal.paragraph(&format!("{:<13} {}", "project", status.project))?;
    let rules = status.policy.rules();
    for (privilege, is_forbidden) in rules {
        let verdict = if is_forbidden {
            "forbidden"
        } else {
            "needs a grant"
        };
        terminal.paragraph(&format!("{privilege:<13} {verdict}"))?;
    }
    if !status.grants.is_empty() {
        terminal.line("")?;
    }
    for grant in &status.grants {
        let state = match (grant.explicit, grant.in_use) {
            (true, true) => "granted, in use",
            (true, false) => "granted, not in use",
            (false, _) => "granted until a deploy drops it",
        };
        terminal.paragraph(&format!("{} {}: {state}", grant.key, grant.privilege))?;
    }
    if status.grants_total as usize > status.grants.len() {
        terminal.note(&format!(
            "only {} of {} grants are listed",
            status.grants.len(),
            status.grants_total
        ));
    }
    if status.violations.is_empty() {
        return Ok(());
    }
    terminal.line("")?;
    for violation in &status.violations {
        terminal.paragraph(&format!(
            "{} release {}: {}",
            violation.key, violation.release, violation.message
        ))?;
    }
    terminal.note(&format!(
        "warning: {}; running replicas keep their privileges until you deploy a fix or stop them",
        pluralize(status.violations_total.into(), "violation", "violations")
    ));
    Ok(())
}
