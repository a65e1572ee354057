//! `optimus quota`: manages the resource quotas of projects and environments.

use optimus_api_types::v1::{Page, Quota, QuotaLimits, QuotaUsed, RemoveResponse};
use optimus_common::{Bytes, Millicores, Name};

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus quota                         # List quotas and their usage
  optimus quota set shop --replicas 50  # Limit a project across environments
  optimus quota set shop/prod --cpu 8 --memory 16G
  optimus quota rm shop/prod";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<QuotaCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum QuotaCommand {
    /// List quotas and their usage
    #[command(after_help = "Examples:\n  optimus quota ls\n  optimus quota ls shop")]
    Ls {
        /// List only the quotas of this project
        project: Option<Name>,
        /// Show only this environment
        #[arg(long = "env", short = 'e', value_name = "ENV")]
        environment: Option<Name>,
    },
    /// Show one quota
    #[command(after_help = "Examples:\n  optimus quota show shop/prod")]
    Show {
        /// `project` or `project/env`
        scope: String,
    },
    /// Limit the total reservations; omitted resources are unlimited, and running replicas are not stopped
    #[command(
        after_help = "Examples:\n  optimus quota set shop/prod --cpu 8 --memory 16G\n  optimus quota set shop --replicas 50 --devices 2"
    )]
    Set(SetArgs),
    /// Remove a quota
    #[command(after_help = "Examples:\n  optimus quota rm shop/prod")]
    Rm {
        /// `project` or `project/env`
        scope: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct SetArgs {
    /// `project` or `project/env`
    scope: String,
    /// Total CPU cores, such as 8 or 0.5
    #[arg(long, value_name = "CORES")]
    cpu: Option<Millicores>,
    /// Total memory requests, such as 16G
    #[arg(long, value_name = "SIZE")]
    memory: Option<Bytes>,
    /// Total disk, such as 200G
    #[arg(long, value_name = "SIZE")]
    disk: Option<Bytes>,
    /// Total number of replicas
    #[arg(long = "replicas", value_name = "N")]
    copies: Option<u32>,
    /// Total number of devices
    #[arg(long, value_name = "N")]
    devices: Option<u32>,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match &args.what {
        None => list(&session, None, None).await,
        Some(QuotaCommand::Ls {
            project,
            environment,
        }) => list(&session, project.as_ref(), environment.as_ref()).await,
        Some(QuotaCommand::Show { scope }) => {
            let quota = session
                .client
                .get::<Quota>(&quota_path(scope)?, &[], "cannot read the quota")
                .await?
                .value;
            show(&session, &quota)
        }
        Some(QuotaCommand::Set(SetArgs {
            scope,
            cpu,
            memory,
            disk,
            copies: replicas,
            devices,
        })) => {
            if cpu.is_none()
                && memory.is_none()
                && disk.is_none()
                && replicas.is_none()
                && devices.is_none()
            {
                return Err(
                    Failure::new(Exit::Usage, "a quota needs at least one limit")
                        .hint(format!("optimus quota set {scope} --cpu 8 --memory 16G")),
                );
            }
            let limits = QuotaLimits {
                cpu: *cpu,
                memory: *memory,
                disk: *disk,
                copies: *replicas,
                devices: *devices,
            };
            let quota = session
                .client
                .put::<Quota>(&quota_path(scope)?, &limits, "cannot set the quota")
                .await?
                .value;
            show(&session, &quota)
        }
        Some(QuotaCommand::Rm { scope, yes }) => {
            let path = quota_path(scope)?;
            let warning = format!(
                "This will remove the quota of {scope}. Its limits will no longer be enforced."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            let response = session
                .client
                .delete::<RemoveResponse>(&path, "cannot remove the quota")
                .await?
                .value;
            if terminal.json {
                terminal.json_document(&response)?;
                return Ok(());
            }
            terminal.note(&format!("removed the quota of {scope}"));
            Ok(())
        }
    }
}

/// Returns the API path of the quota for `shop` or `shop/prod`.
fn quota_path(scope: &str) -> Result<String, Failure> {
    let parts: Vec<Option<Name>> = scope.split('/').map(|part| Name::new(part).ok()).collect();
    match parts.as_slice() {
        [Some(project)] => Ok(format!("/v1/projects/{project}/quota")),
        [Some(project), Some(environment)] => {
            Ok(format!("/v1/projects/{project}/envs/{environment}/quota"))
        }
        _ => Err(
            Failure::new(Exit::Usage, format!("`{scope}` is not a valid scope"))
                .hint("use PROJECT or PROJECT/ENV, such as `shop/prod`"),
        ),
    }
}

/// The reserved amount, the limit, and whether the limit is exceeded.
type ResourceUsage = (String, String, bool);

/// Returns the usage of each resource, or `None` for a resource without a limit.
fn usage_by_resource(quota: &Quota) -> [(&'static str, Option<ResourceUsage>); 5] {
    let QuotaLimits {
        cpu,
        memory,
        disk,
        copies: replicas,
        devices,
    } = quota.limits;
    let QuotaUsed {
        cpu: cpu_used,
        memory: memory_used,
        disk: disk_used,
        replicas: replicas_used,
        devices: devices_used,
    } = quota.used;
    let size = |limit: Option<Bytes>, used: Bytes| {
        limit.map(|limit| (used.human(), limit.human(), used > limit))
    };
    let number = |limit: Option<u32>, used: u64| {
        limit.map(|limit| (used.to_string(), limit.to_string(), used > u64::from(limit)))
    };
    [
        (
            "cpu",
            cpu.map(|limit| (cpu_used.to_string(), limit.to_string(), cpu_used > limit)),
        ),
        ("memory", size(memory, memory_used)),
        ("disk", size(disk, disk_used)),
        ("replicas", number(replicas, replicas_used)),
        ("devices", number(devices, devices_used)),
    ]
}

fn format_scope(quota: &Quota) -> String {
    quota.environment.as_ref().map_or_else(
        || quota.project.to_string(),
        |environment| format!("{}/{environment}", quota.project),
    )
}

fn show(session: &Session, quota: &Quota) -> Result<(), Failure> {
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(quota)?;
        return Ok(());
    }
    terminal.paragraph(&format!("{:<8} {}", "quota", format_scope(quota)))?;
    for (resource, limit) in usage_by_resource(quota) {
        let usage = match limit {
            Some((used, limit, over)) => format!(
                "{used} of {limit} reserved{}",
                if over { " (over quota)" } else { "" }
            ),
            None => continue,
        };
        terminal.paragraph(&format!("{resource:<8} {usage}"))?;
    }
    Ok(())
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
    let mut quotas: Page<Quota> = session
        .client
        .list("/v1/quotas", &query, "cannot list the quotas")
        .await?;
    quotas.items.retain(|item| {
        environment.is_none_or(|name| item.environment.as_ref().is_none_or(|own| own == name))
    });
    if terminal.json {
        terminal.json_document(&quotas)?;
        return Ok(());
    }
    if quotas.items.is_empty() {
        terminal.note("no quotas; projects have no resource limits\n  hint: optimus quota set PROJECT/ENV --cpu 8 --memory 16G");
        return Ok(());
    }
    let paint = terminal.stdout_paint();
    let cell = |limit: Option<ResourceUsage>| match limit {
        None => "-".to_owned(),
        Some((used, limit, true)) => paint.bad(&format!("{used}/{limit} over")),
        Some((used, limit, false)) => format!("{used}/{limit}"),
    };
    let rows = quotas.items.iter().map(|quota| {
        let mut row = vec![format_scope(quota)];
        row.extend(
            usage_by_resource(quota)
                .into_iter()
                .map(|(_, limit)| cell(limit)),
        );
        row
    });
    terminal.table(
        &["SCOPE", "CPU", "MEMORY", "DISK", "REPLICAS", "DEVICES"],
        rows.collect(),
    )?;
    Ok(())
}
