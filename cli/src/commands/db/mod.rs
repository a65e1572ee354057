//! `optimus db`: lists, creates and administers managed databases.

mod create;
mod history;
mod rehearsal;
mod rm;
mod rotate;
mod standby;
mod transfer;
mod upgrade;

use futures_util::{StreamExt, stream};
use optimus_api_types::v1::{Database, DatabaseUrl};
use optimus_common::spec::database::command;
use optimus_common::{Bytes, Name, WorkloadKey};

use self::rm::delete_with_data;
use super::backup::{self, RestoreArgs, format_protection, print_next_steps};
use super::exec::{self, Start, TerminalArgs};
use super::scale::resolve_workload_for;
use crate::client::Session;
use crate::client::target::Purpose;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::change_report;
use crate::ui::error::Failure;
use crate::ui::format::ago;
use crate::ui::output::{Paint, Terminal, now};

pub const EXAMPLES: &str = "Examples:
  optimus db                                # List databases
  optimus db shell db                       # Open the engine's client
  optimus db dump db --file shop.sql
  optimus db import db shop.sql
  optimus db history db                     # Find a bad DELETE
  optimus db restore db --at 14:02
  optimus db rotate-password db
  optimus db upgrade db --to 18
  optimus db switchover db                  # Make the standby the primary";

/// Number of databases that are asked for their size at the same time.
const USAGE_REQUESTS_MAX: usize = 4;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List databases with their size, connections, recovery point and protection
    #[command(after_help = "Examples:\n  optimus db ls --env prod")]
    Ls(ScopeArgs),
    /// Create a database without a project file
    #[command(after_help = "Examples:\n  optimus db create db --engine postgres --version 17")]
    Create(create::Args),
    /// Open psql, mariadb or valkey-cli in a database
    #[command(
        after_help = "Examples:\n  optimus db shell db\n  optimus db shell db -- -c 'select count(*) from orders'\n  optimus db shell cache -- get key"
    )]
    Shell {
        #[command(flatten)]
        database: DatabaseArgs,
        /// Connect as the administrator instead of the application's user
        #[arg(long)]
        admin: bool,
        #[command(flatten)]
        with: TerminalArgs,
        /// Arguments for the engine's client
        #[arg(last = true, value_name = "ARGUMENTS")]
        arguments: Vec<String>,
    },
    /// Print the connection URL with its password; the audit log records it
    #[command(after_help = "Examples:\n  optimus db url db")]
    Url(DatabaseArgs),
    /// Write a consistent dump: SQL, or an RDB file for Valkey and Redis
    #[command(
        after_help = "Examples:\n  optimus db dump db --file shop.sql\n  optimus db dump db | gzip > shop.sql.gz"
    )]
    Dump(transfer::DumpArgs),
    /// Replace the data by a dump; a failed import keeps the current data
    #[command(
        after_help = "Examples:\n  optimus db import db shop.sql.gz\n  optimus db dump prod/db | optimus db import staging/db --yes"
    )]
    Import(transfer::ImportArgs),
    /// List the largest deletions and updates in PostgreSQL, and every TRUNCATE and DROP
    #[command(
        after_help = "Examples:\n  optimus db history db\n  optimus db history db --since 3d --table orders\n  optimus db restore db --before ID --as old  # Start a copy from just before one"
    )]
    History(history::Args),
    /// Restore a database to a backup or a point in time, in place or as a copy
    #[command(
        after_help = "Examples:\n  optimus db restore db --at \"10 minutes ago\"\n  optimus db restore db --at 14:02 --as old  # Start a copy with the old data\n  optimus db restore prod/db --as db --into staging --replace"
    )]
    Restore(RestoreArgs),
    /// Delete a database and its data
    #[command(
        after_help = "Examples:\n  optimus db rm db             # Keep its backups\n  optimus db rm old --backups  # Delete a temporary copy completely"
    )]
    Rm(rm::Args),
    /// Change the password in the database, then restart the workloads that use it
    #[command(after_help = "Examples:\n  optimus db rotate-password db")]
    RotatePassword(rotate::Args),
    /// Move PostgreSQL to a new major version, or any database to its newest minor release
    #[command(
        after_help = "Examples:\n  optimus db upgrade db                    # The newest minor release\n  optimus db upgrade db --to 18 --dry-run  # Check, and rehearse on a copy\n  optimus db upgrade db --to 18\n  optimus db upgrade db --revert"
    )]
    Upgrade(upgrade::Args),
    /// Make the standby the primary, without losing a commit
    #[command(after_help = "Examples:\n  optimus db switchover db")]
    Switchover(standby::SwitchoverArgs),
    /// Promote a standby that is behind while the primary is down; this can lose commits
    #[command(after_help = "Examples:\n  optimus db promote db --force")]
    Promote(standby::PromoteArgs),
}

#[derive(Debug, clap::Args)]
struct DatabaseArgs {
    /// `db`, `env/db` or `project/env/db`
    database: String,
    #[command(flatten)]
    scope: ScopeArgs,
}

impl DatabaseArgs {
    async fn open(
        &self,
        global: &GlobalArgs,
        terminal: Terminal,
        command: &str,
    ) -> Result<(Session, Database), Failure> {
        let session = Session::open(global, &self.scope, terminal)?;
        // A URL counts as a change, because its holder can write to the database.
        let purpose = match command {
            "dump" | "history" => Purpose::Read,
            "import" | "promote" | "rm" | "upgrade" => Purpose::Destroy,
            _ => Purpose::Change,
        };
        let key = resolve_workload_for(purpose, &session, &self.database, &format!("db {command}"))
            .await?;
        let database = fetch(&session, &key).await?;
        Ok((session, database))
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    match &args.action {
        None => list(&Session::open(global, &ScopeArgs::default(), terminal)?).await,
        Some(Action::Ls(scope)) => list(&Session::open(global, scope, terminal)?).await,
        Some(Action::Create(args)) => create::run(args, global, terminal).await,
        Some(Action::Shell {
            database,
            admin,
            with,
            arguments,
        }) => {
            let (session, Database { key, .. }) = database.open(global, terminal, "shell").await?;
            let mut words = vec!["shell", if *admin { "admin" } else { "app" }];
            words.extend(arguments.iter().map(String::as_str));
            let (path, query) = exec_request(&session, &key, &words).await?;
            let headline = format!("cannot open a shell in {key}");
            exec::attach(&session, &path, query, with, Start::AtOnce, &headline).await
        }
        Some(Action::Url(database)) => {
            let (session, Database { key, .. }) = database.open(global, terminal, "url").await?;
            let headline = format!("cannot read the URL of {key}");
            let path = format!("{}:url", path(&key));
            let response = session
                .client
                .post::<DatabaseUrl>(&path, &serde_json::json!({}), &headline)
                .await?;
            if terminal.json {
                return Ok(terminal.json_document(&response.value)?);
            }
            if terminal.stdout_tty {
                terminal.note(&format!("The database is private. To connect from elsewhere, run `optimus port-forward {key}`."));
            }
            Ok(terminal.line(&response.value.url)?)
        }
        Some(Action::Dump(args)) => transfer::dump(args, global, terminal).await,
        Some(Action::Import(args)) => transfer::import(args, global, terminal).await,
        Some(Action::History(args)) => history::run(args, global, terminal).await,
        Some(Action::Restore(args)) => {
            backup::restore(&Session::open(global, &args.scope, terminal)?, args).await
        }
        Some(Action::Rm(args)) => Box::pin(rm::run(args, global, terminal)).await,
        Some(Action::RotatePassword(args)) => rotate::run(args, global, terminal).await,
        Some(Action::Upgrade(args)) => Box::pin(upgrade::run(args, global, terminal)).await,
        Some(Action::Switchover(args)) => standby::switch_over(args, global, terminal).await,
        Some(Action::Promote(args)) => standby::promote(args, global, terminal).await,
    }
}

fn path(key: &WorkloadKey) -> String {
    format!(
        "/v1/projects/{}/envs/{}/databases/{}",
        key.project, key.environment, key.workload
    )
}

pub(super) async fn fetch(session: &Session, key: &WorkloadKey) -> Result<Database, Failure> {
    let headline = format!("cannot read database {key}");
    Ok(session.client.get(&path(key), &[], &headline).await?.value)
}

/// Returns the path and query that run a subcommand of the database's script.
async fn exec_request(
    session: &Session,
    key: &WorkloadKey,
    words: &[&str],
) -> Result<(String, Vec<(&'static str, String)>), Failure> {
    let (replica, _) = session.resolve_replica(&key.to_string()).await?;
    let argv = serde_json::to_string(&command(words)).map_err(anyhow::Error::from)?;
    Ok((format!("{replica}:exec"), vec![("command", argv)]))
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = &session.terminal;
    let mut page = session
        .client
        .list::<Database>(
            "/v1/databases",
            &session.scope.query(),
            "cannot list databases",
        )
        .await?;
    // A database may be removed in between, so a failure leaves its row as listed.
    let with_usage =
        |listed: Database| async move { fetch(session, &listed.key).await.unwrap_or(listed) };
    page.items = stream::iter(page.items)
        .map(with_usage)
        .buffered(USAGE_REQUESTS_MAX)
        .collect()
        .await;
    if terminal.json {
        return Ok(terminal.json_document(&page)?);
    }
    if page.items.is_empty() {
        terminal.note("No databases. Add a [database.NAME] section to optimus.toml, or run `optimus db create`.");
        return Ok(());
    }
    let header = [
        "DATABASE",
        "ENGINE",
        "STATUS",
        "SIZE",
        "CONNECTIONS",
        "RECOVERY POINT",
        "PROTECTED",
        "USED BY",
    ];
    let rows = (page.items.iter()).map(|database| row(database, terminal.stdout_paint()));
    terminal.table(&header, rows.collect())?;
    standby::print_roles(terminal, &page.items)?;
    for database in &page.items {
        for concern in database.faults.iter().chain(&database.backup_concern) {
            change_report::warn(terminal, &format!("{}: {concern}", database.key));
        }
    }
    print_next_steps(
        terminal,
        page.items.iter().filter_map(|database| database.protection),
    );
    Ok(())
}

fn row(database: &Database, paint: Paint) -> Vec<String> {
    let or_dash = |text: Option<String>| {
        text.filter(|text| !text.is_empty())
            .unwrap_or_else(|| "-".to_owned())
    };
    let recovery_point = match database.recovery_point {
        None => "-".to_owned(),
        Some(_) if database.archive_up_to_date => "now".to_owned(),
        Some(at) => ago(at, now()),
    };
    let [protected, _] = format_protection(database.protection, paint);
    let clients: Vec<&str> = database.clients.iter().map(Name::as_str).collect();
    let version = database.running_version.as_ref();
    let status = match upgrade::in_progress(database) {
        Some(_) => "upgrading".to_owned(),
        None if database.is_down => "down".to_owned(),
        None if database.refuses_clients => "failing".to_owned(),
        None => format!("{:?}", database.phase).to_lowercase(),
    };
    vec![
        database.key.to_string(),
        format!(
            "{} {}",
            database.engine,
            version.unwrap_or(&database.version)
        ),
        status,
        or_dash(database.usage.map(|usage| Bytes(usage.bytes).human())),
        or_dash(
            database
                .usage
                .map(|usage| format!("{}/{}", usage.connections, usage.max_connections)),
        ),
        recovery_point,
        protected,
        or_dash(Some(clients.join(", "))),
    ]
}
