//! `optimus context`: manages the stored cluster contexts.

use optimus_common::Name;

use crate::client::context::{self, ContextStore};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus context                                # List contexts
  optimus context use staging                    # Switch to a context
  optimus context set --project shop --env prod  # Set the default scope
  optimus context rm old-cluster                 # Remove a context";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<ContextCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum ContextCommand {
    /// List contexts and mark the current one
    #[command(after_help = "Examples:\n  optimus context ls")]
    Ls,
    /// Switch to a context
    #[command(after_help = "Examples:\n  optimus context use staging")]
    Use { name: String },
    /// Set the default project and environment of a context
    #[command(
        after_help = "Examples:\n  optimus context set --project shop --env prod\n  optimus context set staging --project \"\""
    )]
    Set {
        /// Context to change [default: the current one]
        name: Option<String>,
        /// Default project; an empty value clears it
        #[arg(long, short = 'p', value_name = "PROJECT")]
        project: Option<String>,
        /// Default environment; an empty value clears it
        #[arg(long = "env", short = 'e', value_name = "ENV")]
        environment: Option<String>,
    },
    /// Remove a context and its stored credential
    #[command(after_help = "Examples:\n  optimus context rm old-cluster")]
    Rm {
        name: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

fn store_error(error: context::ContextError) -> Failure {
    Failure::from(anyhow::Error::from(error)).context("cannot read or write the contexts")
}

fn require_context(store: &ContextStore, name: &str) -> Result<(), Failure> {
    let names = store.names();
    if names.iter().any(|existing| existing == name) {
        return Ok(());
    }
    let missing = Failure::new(
        Exit::NotFound,
        format!(
            "context `{}` not found",
            crate::ui::error::escape_control(name)
        ),
    );
    Err(if names.is_empty() {
        missing
    } else {
        missing.hint(format!("available contexts: {}", names.join(", ")))
    })
}

pub fn run(args: &Args, terminal: &Terminal) -> Result<(), Failure> {
    let store = ContextStore::open().map_err(store_error)?;
    match args.what.as_ref().unwrap_or(&ContextCommand::Ls) {
        ContextCommand::Ls => list(&store, terminal),
        ContextCommand::Use { name } => {
            require_context(&store, name)?;
            context::set_current(name).map_err(store_error)?;
            terminal.note(&format!("switched to context `{name}`"));
            Ok(())
        }
        ContextCommand::Set {
            name,
            project,
            environment,
        } => {
            let current = store.current().map_err(store_error)?;
            let name = name.clone().or(current).ok_or_else(|| {
                Failure::usage("no current context")
                    .hint("pass a context name, or run `optimus context use NAME`")
            })?;
            require_context(&store, &name)?;
            let mut context = store.read(&name).map_err(store_error)?;
            let set = |flag: &Option<String>, field: &mut Option<Name>| -> Result<(), Failure> {
                match flag.as_deref() {
                    None => {}
                    Some("") => *field = None,
                    Some(text) => {
                        *field = Some(
                            Name::new(text).map_err(|error| Failure::usage(error.to_string()))?,
                        )
                    }
                }
                Ok(())
            };
            set(project, &mut context.project)?;
            set(environment, &mut context.environment)?;
            store.write(&name, &context).map_err(store_error)?;
            let format_name = |name: &Option<Name>| {
                name.as_ref()
                    .map_or_else(|| "any".to_owned(), Name::to_string)
            };
            terminal.note(&format!(
                "context `{name}` defaults to project {}, environment {}",
                format_name(&context.project),
                format_name(&context.environment)
            ));
            Ok(())
        }
        ContextCommand::Rm { name, yes } => {
            require_context(&store, name)?;
            confirm_if_interactive(
                terminal,
                *yes,
                &format!(
                    "This will delete context `{name}` and its stored credential from this machine."
                ),
            )?;
            let next = store.names().into_iter().find(|other| other != name);
            context::remove_context(name, next.as_deref()).map_err(store_error)?;
            terminal.note(&format!("removed context `{name}`"));
            Ok(())
        }
    }
}

fn list(store: &ContextStore, terminal: &Terminal) -> Result<(), Failure> {
    let current = store.current().map_err(store_error)?;
    let names = store.names();
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for name in &names {
        let is_current = current.as_ref() == Some(name);
        let (url, user, project, environment) = match store.read(name) {
            Ok(context) => {
                let user = context.login.as_ref().map(|login| login.user.to_string());
                (context.url, user, context.project, context.environment)
            }
            Err(error) => (error.to_string(), None, None, None),
        };
        objects.push(serde_json::json!({
            "name": name, "current": is_current, "url": url, "user": user, "project": project, "environment": environment,
        }));
        let text =
            |name: Option<Name>| name.map_or_else(|| "-".to_owned(), |name| name.to_string());
        let mark = if is_current {
            format!("{name} *")
        } else {
            name.clone()
        };
        rows.push(vec![
            mark,
            url,
            user.unwrap_or_else(|| "(token)".into()),
            text(project),
            text(environment),
        ]);
    }
    if terminal.json {
        terminal.json_document(&objects)?;
        return Ok(());
    }
    if rows.is_empty() {
        terminal.note("no contexts yet\n  hint: start a cluster with `optimus dev`, or `optimus login URL --ca SHA256 --user NAME`");
        return Ok(());
    }
    terminal.table(&["CONTEXT", "URL", "USER", "PROJECT", "ENV"], rows)?;
    Ok(())
}
