//! `optimus db create`: deploys a project file that has one database.

use optimus_api_types::v1::{DeployRequest, DeployResponse, Workload};
use optimus_common::spec::{self, ParseContext};
use optimus_common::{Name, WorkloadKey};

use crate::client::change::Change;
use crate::client::deploy_wait::follow_and_report;
use crate::client::{Session, needs, target};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

#[derive(Debug, clap::Args)]
#[command(disable_version_flag = true)]
pub struct Args {
    /// Name of the database
    name: Name,
    /// postgres, mariadb, valkey or redis
    #[arg(long)]
    engine: String,
    /// Major version, such as 17, or 11.8 for MariaDB
    #[arg(long)]
    version: String,
    /// Memory limit, or request..limit, such as 512M..2G
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// container or process [default: container, if a node has a container engine]
    #[arg(long)]
    driver: Option<String>,
    /// Run a synchronous standby on another node, for automatic failover (PostgreSQL only)
    #[arg(long)]
    standby: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let name = &args.name;
    let headline = format!("cannot create database {name}");
    let scope = session.project_scope();
    let project = scope.project.ok_or_else(|| {
        Failure::usage(&headline)
            .because("no project is selected")
            .hint("pass --project, or run it in the project's directory")
    })?;
    let fields = [
        ("engine", Some(&args.engine)),
        ("version", Some(&args.version)),
        ("memory", args.memory.as_ref()),
        ("driver", args.driver.as_ref()),
    ];
    let lines = fields.iter().filter_map(|(key, value)| {
        Some(format!(
            "{key} = {}\n",
            toml::Value::from((*value)?.as_str())
        ))
    });
    let standby = if args.standby { "standby = true\n" } else { "" };
    let source = format!("[database.{name}]\n{}{standby}", lines.collect::<String>());
    let context = ParseContext {
        default_project: Some(project),
        base_dir: "/".into(),
        environment: scope.environment,
    };
    let parsed = spec::parse_toml("", &source, &context).map_err(|errors| {
        let messages: Vec<String> = errors
            .field_errors()
            .into_iter()
            .map(|error| error.message)
            .collect();
        Failure::usage(&headline).because(messages.join("; "))
    })?;
    let key = WorkloadKey {
        project: parsed.spec.project.clone(),
        environment: parsed.spec.environment.clone(),
        workload: name.clone(),
    };
    let database = parsed
        .spec
        .workloads
        .get(name)
        .and_then(|spec| spec.database.as_ref());
    let variable = database.map_or("DATABASE_URL", |database| database.engine.url_variable());
    let exists = session
        .client
        .get::<Workload>(&target::path(&key), &[], &headline)
        .await
        .is_ok();
    let request = DeployRequest {
        source: Some(source),
        // Any existing workload has a later revision.
        if_revision: Some(0),
        unsaid: parsed.inherited,
        ..DeployRequest::new(parsed.spec)
    };
    if exists {
        // Only a deploy reports that a workload is being removed.
        let request = DeployRequest {
            if_revision: None,
            ..request
        };
        let dry_run = session
            .client
            .post_query::<DeployResponse>(
                "/v1/deploy",
                &[("dry_run", "true".into())],
                &request,
                &headline,
            )
            .await;
        let removal = dry_run.err().filter(|failure| {
            failure
                .causes
                .iter()
                .any(|cause| cause.contains("is being removed"))
        });
        return Err(removal.unwrap_or_else(|| {
            Failure::new(Exit::Conflict, headline).because(format!("{key} already exists"))
        }));
    }
    let waits = args.wait.limit().is_some();
    Box::pin(needs::check(&session, &request, None, waits)).await?;
    let response = Change::post("/v1/deploy", &headline)
        .send::<DeployResponse>(&session, &request)
        .await?;
    follow_and_report(
        &session,
        response.value,
        args.wait.limit(),
        response.request_id.as_deref(),
    )
    .await?;
    terminal.note(&format!(
        "To connect a service: optimus set SERVICE {variable}='{{{{ databases.{name}.url }}}}'"
    ));
    Ok(())
}
