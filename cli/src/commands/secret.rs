//! `optimus secret`: sets, imports, rotates, lists and removes secrets.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Read;
use std::path::PathBuf;

use optimus_api_types::v1::{
    DeploymentPhase, Page, RemoveResponse, Secret, SecretRequest, SecretResponse,
};
use optimus_common::Name;
use optimus_common::secret::{SECRET_MAX, SecretValue};
use optimus_common::spec::database::password_owner;
use optimus_common::spec::secret_name_error;
use optimus_host::env::HostEnv;
use zeroize::Zeroizing;

use crate::client::Session;
use crate::client::change::Change;
use crate::commands::{secret_import, secret_warning};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{Terminal, now};
use crate::ui::{change_report, password_prompt};

pub const EXAMPLES: &str = "Examples:
  optimus secret                                # List secrets, without values
  optimus secret set DATABASE_URL               # Prompt for the value
  optimus secret import .env                    # Set many secrets at once
  optimus secret rotate TLS_KEY --file key.pem  # Roll out a new value
  optimus secret rotate SESSION_KEY --random
  optimus secret rm DATABASE_URL
  openssl rand -hex 32 | optimus secret set SESSION_KEY --env prod";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<SecretCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum SecretCommand {
    /// List secrets and the workloads that use them
    #[command(
        after_help = "Examples:\n  optimus secret ls\n  optimus secret ls --project shop --env prod"
    )]
    Ls {
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Show the versions of a secret and the workloads that use it
    #[command(
        after_help = "Examples:\n  optimus secret show DATABASE_URL\n  optimus secret show shop/prod/DATABASE_URL"
    )]
    Show {
        /// `NAME`, or `project/env/NAME`
        secret: String,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Set a secret from standard input, a file or a prompt; never from an argument, which other users can see
    #[command(
        after_help = "Examples:\n  optimus secret set DATABASE_URL\n  pass show shop/db | optimus secret set DATABASE_URL --env prod\n  optimus secret set TLS_KEY --file key.pem --restart"
    )]
    Set {
        /// `NAME`, or `project/env/NAME`
        secret: String,
        /// Read the value verbatim from this file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Start a rolling restart of the workloads that use the secret; otherwise they get it with their next
        /// deployment
        #[arg(long)]
        restart: bool,
        /// Do not prompt for confirmation if a database will keep the old value as its password
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Set a secret for each variable of an env file; nothing is set if any variable is invalid
    #[command(
        after_help = "Examples:\n  optimus secret import .env --env prod\n  optimus secret import heroku.json --plain=SITE_NAME\n  sops -d prod.env | optimus secret import - --restart"
    )]
    Import {
        /// File of `NAME=value` lines or a JSON object, or `-` for standard input
        file: PathBuf,
        /// Keep settings such as LOG_LEVEL, and these names, readable: they become variables of the environment's new
        /// workloads
        #[arg(long, value_name = "NAME,...", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
        plain: Option<Vec<String>>,
        /// Start one rolling restart of each workload that uses a changed secret
        #[arg(long)]
        restart: bool,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Set a new value and roll it out: replicas are signalled if their config file specifies it, and
    /// otherwise get a rolling restart
    #[command(
        after_help = "Examples:\n  optimus secret rotate TLS_KEY --file key.pem\n  optimus secret rotate SESSION_KEY --env prod --random"
    )]
    Rotate {
        /// `NAME`, or `project/env/NAME`
        secret: String,
        /// Read the value verbatim from this file
        #[arg(long, value_name = "FILE", conflicts_with = "random")]
        file: Option<PathBuf>,
        /// Generate a value of 64 random hexadecimal digits
        #[arg(long)]
        random: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove a secret that no workload uses and no kept release needs
    #[command(
        after_help = "Examples:\n  optimus secret rm DATABASE_URL\n  optimus secret rm OLD_TOKEN --force"
    )]
    Rm {
        /// `NAME`, or `project/env/NAME`
        secret: String,
        /// Remove it even if earlier releases need it; a rollback to one of them will then fail
        #[arg(long)]
        force: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let no_scope = ScopeArgs::default();
    let scope = match &args.what {
        None => &no_scope,
        Some(
            SecretCommand::Ls { scope }
            | SecretCommand::Show { scope, .. }
            | SecretCommand::Set { scope, .. }
            | SecretCommand::Import { scope, .. }
            | SecretCommand::Rotate { scope, .. }
            | SecretCommand::Rm { scope, .. },
        ) => scope,
    };
    let session = Session::open(global, scope, terminal)?;
    match &args.what {
        None | Some(SecretCommand::Ls { .. }) => list(&session).await,
        Some(SecretCommand::Show { secret, .. }) => {
            let (name, path) = resolve_listed_secret(&session, secret)?;
            let secret = session
                .client
                .get::<Secret>(&path, &[], &format!("cannot read secret {name}"))
                .await?
                .value;
            show(&session, &secret)
        }
        Some(SecretCommand::Set {
            secret,
            file,
            restart,
            yes,
            wait,
            ..
        }) => {
            let (name, path) = resolve_secret(&session, secret)?;
            if warn_of_stale_password(&session, &path).await {
                confirm_if_interactive(
                    &terminal,
                    *yes,
                    &format!("This will replace the value of secret {name}."),
                )?;
            }
            let value = read_value(&name, file.as_ref(), &terminal)?;
            set(&session, &name, &path, value, *restart, wait).await
        }
        Some(SecretCommand::Import {
            file,
            plain,
            restart,
            wait,
            ..
        }) => secret_import::run(&session, file, plain.as_deref(), *restart, wait).await,
        Some(SecretCommand::Rotate {
            secret,
            file,
            random,
            yes,
            wait,
            ..
        }) => {
            let (name, path) = resolve_secret(&session, secret)?;
            warn_of_stale_password(&session, &path).await;
            let warning = format!(
                "This will replace the value of secret {name} and restart or signal the workloads that use it."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            let value = if *random {
                generate_random()
            } else {
                read_value(&name, file.as_ref(), &terminal)?
            };
            set(&session, &name, &path, value, true, wait).await
        }
        Some(SecretCommand::Rm {
            secret, force, yes, ..
        }) => {
            let (name, path) = resolve_listed_secret(&session, secret)?;
            let rollbacks = if *force {
                " A rollback to a release that needs it will fail."
            } else {
                ""
            };
            let warning = format!(
                "This will permanently delete secret {name} and all its versions.{rollbacks}"
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            let query = if *force {
                vec![("force", "true".to_owned())]
            } else {
                vec![]
            };
            let response = session
                .client
                .delete_query::<RemoveResponse>(
                    &path,
                    &query,
                    &format!("cannot remove secret {name}"),
                )
                .await?
                .value;
            if terminal.json {
                terminal.json_document(&response)?;
                return Ok(());
            }
            terminal.note(&format!("removed secret {name} and all its versions"));
            Ok(())
        }
    }
}

/// Prints a warning if a database will keep the secret's old value as its password. Returns whether it did.
async fn warn_of_stale_password(session: &Session, path: &str) -> bool {
    let warning = secret_warning::stale_password(session, path).await;
    warning
        .inspect(|warning| session.terminal.note(&format!("warning: {warning}")))
        .is_some()
}

async fn set(
    session: &Session,
    name: &str,
    path: &str,
    value: SecretValue,
    restart: bool,
    wait: &WaitArgs,
) -> Result<(), Failure> {
    let request = SecretRequest { value, restart };
    let response = Change::put(path, &format!("cannot set secret {name}"))
        .send::<SecretResponse>(session, &request)
        .await?
        .value;
    print_set_result(session, &response)?;
    follow_rollouts(session, vec![response], wait).await
}

/// Waits until the workloads run with the new values, and fails if one of them could not.
pub(super) async fn follow_rollouts(
    session: &Session,
    responses: Vec<SecretResponse>,
    wait: &WaitArgs,
) -> Result<(), Failure> {
    let index = responses.iter().map(|response| response.index).max();
    // One rollout can carry several secrets.
    let deployments: BTreeMap<_, _> = responses
        .into_iter()
        .flat_map(|response| response.deployments)
        .map(|deployment| (deployment.id, deployment))
        .collect();
    let Some(index) = index.filter(|_| !deployments.is_empty()) else {
        return Ok(());
    };
    let deployments: Vec<_> = deployments.into_values().collect();
    let Some(limit) = wait.limit() else {
        session.print_resume_hint(&deployments);
        return Ok(());
    };
    let waiting = crate::client::deploy_wait::wait_for_deployments(
        session,
        deployments,
        &[],
        index,
        limit,
        None,
    );
    let (last_seen, outcome) = Box::pin(waiting).await;
    for deployment in last_seen {
        if deployment.phase == DeploymentPhase::RolledBack {
            let warning = format!("{} still uses the previous value", deployment.key);
            change_report::warn(&session.terminal, &warning);
        }
    }
    outcome
}

/// Generates 32 random bytes as hex.
fn generate_random() -> SecretValue {
    let mut bytes = Zeroizing::new([0u8; 32]);
    HostEnv::new().entropy.fill(bytes.as_mut_slice());
    let mut text = Zeroizing::new(String::with_capacity(64)); // never reallocates, so no unzeroized copy remains
    for byte in bytes.iter() {
        let _ = write!(text, "{byte:02x}");
    }
    SecretValue::new(text).expect("hex digits are a valid secret value")
}

/// Resolves a secret name to its display name and API path.
fn resolve_secret(session: &Session, input: &str) -> Result<(String, String), Failure> {
    resolve(session, input, secret_name_error)
}

/// Like [`resolve_secret`], but also accepts a database's password, which only Optimus may write.
fn resolve_listed_secret(session: &Session, input: &str) -> Result<(String, String), Failure> {
    resolve(session, input, |name| {
        secret_name_error(name).filter(|_| password_owner(name).is_none())
    })
}

fn resolve(
    session: &Session,
    input: &str,
    name_error: fn(&str) -> Option<String>,
) -> Result<(String, String), Failure> {
    let scope = session.project_scope();
    let parts: Vec<&str> = input.split('/').collect();
    let found = match parts.as_slice() {
        [name] => scope
            .project
            .zip(scope.environment)
            .map(|(project, environment)| (project, environment, *name)),
        [project, environment, name] => Name::new(*project)
            .ok()
            .zip(Name::new(*environment).ok())
            .map(|(p, e)| (p, e, *name)),
        _ => None,
    };
    let Some((project, environment, name)) = found else {
        return Err(Failure::usage(format!("cannot determine the project and environment of secret `{}`", escape_control(input)))
            .hint("use `shop/prod/NAME`, pass --project and --env, or run this in the project's directory"));
    };
    if let Some(cause) = name_error(name) {
        return Err(Failure::usage(cause));
    }
    Ok((
        format!("{project}/{environment}/{name}"),
        format!("/v1/projects/{project}/envs/{environment}/secrets/{name}"),
    ))
}

/// Reads the value from the file, a prompt or standard input. A single trailing newline on standard input is dropped.
pub(super) fn read_value(
    name: &str,
    file: Option<&PathBuf>,
    terminal: &Terminal,
) -> Result<SecretValue, Failure> {
    let bad = |cause: String| Failure::usage(format!("cannot set secret {name}")).because(cause);
    let text = match file {
        Some(path) => read_bounded(
            std::fs::File::open(path).map_err(|e| bad(format!("{}: {e}", path.display())))?,
        ),
        None if terminal.stdin_tty => {
            return to_secret_value(password_prompt::prompt_hidden(
                &format!("Value for {name}: "),
                terminal,
            )?)
            .map_err(bad);
        }
        None => read_bounded(std::io::stdin().lock()).map(|mut text| {
            let end = text.trim_end_matches(['\r', '\n']).len();
            if text[end..].matches('\n').count() == 1 {
                text.truncate(end);
            }
            text
        }),
    };
    to_secret_value(text.map_err(bad)?).map_err(bad)
}

fn to_secret_value(text: impl Into<Zeroizing<String>>) -> Result<SecretValue, String> {
    SecretValue::new(text).map_err(|e| e.to_string())
}

fn read_bounded(from: impl Read) -> Result<Zeroizing<String>, String> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_MAX + 3)); // never reallocates, so no unzeroized copy remains
    from.take(SECRET_MAX as u64 + 3)
        .read_to_end(&mut bytes)
        .map_err(|e| e.to_string())?;
    let text = std::str::from_utf8(&bytes).map_err(|_| {
        "the value is not UTF-8 text; encode binary data first, for example with base64".to_owned()
    })?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn print_set_result(session: &Session, response: &SecretResponse) -> Result<(), Failure> {
    let terminal = session.terminal;
    let secret = &response.secret;
    if terminal.json {
        terminal.json_document(response)?;
        return Ok(());
    }
    let name = format!("{}/{}/{}", secret.project, secret.environment, secret.name);
    if response.changed {
        terminal.note(&format!("set secret {name} to version {}", secret.version));
    } else {
        terminal.note(&format!(
            "secret {name} is unchanged (version {})",
            secret.version
        ));
    }
    let names = |list: Vec<String>| list.join(", ");
    if !response.restarted.is_empty() {
        terminal.note(&format!(
            "restarting {}",
            names(response.restarted.iter().map(Name::to_string).collect())
        ));
    }
    if !response.refreshed.is_empty() {
        terminal.note(&format!(
            "updating {} without a restart",
            names(response.refreshed.iter().map(Name::to_string).collect())
        ));
    }
    let is_updated = |workload: &Name| {
        response.restarted.contains(workload) || response.refreshed.contains(workload)
    };
    let outdated = secret
        .readers
        .iter()
        .filter(|r| r.version.is_some_and(|v| v < secret.version) && !is_updated(&r.workload));
    let outdated: Vec<String> = outdated.map(|reader| reader.workload.to_string()).collect();
    if let Some(first) = outdated.first() {
        terminal.note(&format!(
            "an older version is still in use by {}\n  hint: optimus restart {}/{}/{first}",
            names(outdated.clone()),
            secret.project,
            secret.environment
        ));
    }
    Ok(())
}

fn format_readers(secret: &Secret) -> String {
    let reader = |reader: &optimus_api_types::v1::SecretReader| match reader.version {
        Some(version) if version < secret.version => format!("{} (v{version})", reader.workload),
        Some(_) => reader.workload.to_string(),
        None => format!("{} (pending)", reader.workload),
    };
    let backups = secret
        .backups
        .iter()
        .map(|name| format!("{name} (backups)"));
    let users: Vec<String> = secret.readers.iter().map(reader).chain(backups).collect();
    match users.is_empty() {
        true => "-".to_owned(),
        false => users.join(", "),
    }
}

fn show(session: &Session, secret: &Secret) -> Result<(), Failure> {
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(secret)?;
        return Ok(());
    }
    let versions: Vec<String> = secret
        .versions
        .iter()
        .map(|v| format!("{} ({})", v.version, local_time(v.created_at)))
        .collect();
    for (key, value) in [
        (
            "secret",
            format!("{}/{}/{}", secret.project, secret.environment, secret.name),
        ),
        ("version", secret.version.to_string()),
        ("used by", format_readers(secret)),
        ("history", versions.join(", ")),
    ] {
        terminal.line(&format!("{key:<8} {value}"))?;
    }
    Ok(())
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<Secret> = session
        .client
        .list("/v1/secrets", &session.scope.query(), "cannot list secrets")
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note(
            "no secrets yet\n  hint: optimus secret set DATABASE_URL --project shop --env prod",
        );
        return Ok(());
    }
    let rows = page.items.iter().map(|secret| {
        let name = format!("{}/{}/{}", secret.project, secret.environment, secret.name);
        vec![
            name,
            secret.version.to_string(),
            ago(secret.created_at, now()),
            format_readers(secret),
        ]
    });
    terminal.table(&["SECRET", "VERSION", "UPDATED", "USED BY"], rows.collect())?;
    Ok(())
}
