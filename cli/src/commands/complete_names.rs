//! `optimus complete-names`: prints the names from the cluster that fit a partial command line. The completion scripts call it.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use clap::{Arg, Command};
use optimus_api_types::v1::PAGE_MAX;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::parse;
use crate::flags::GlobalArgs;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

/// Maximum time to wait for the cluster. The names that have arrived by then are offered.
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The words after `optimus`, up to and including the one to complete
    #[arg(last = true)]
    words: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Workload,
    Environment,
    Project,
    Node,
}

/// What the cursor is on.
struct Position<'a> {
    kind: Kind,
    /// The command whose subcommands also fit here, if any.
    parent: Option<&'a Command>,
    /// The values of the options before the cursor, by long name.
    options: BTreeMap<&'a str, &'a str>,
}

pub async fn run(args: &Args, terminal: Terminal) -> Result<(), Failure> {
    let Some((current, before)) = args.words.split_last() else {
        return Ok(());
    };
    // Bash splits `--env=prod` into three words, while zsh and fish keep it whole.
    let mut before: Vec<&str> = before
        .iter()
        .map(String::as_str)
        .filter(|word| *word != "=")
        .collect();
    let (prefix, typed) = match current.split_once('=') {
        Some(("", value)) => (String::new(), value),
        Some((option, value)) => {
            before.push(option);
            (format!("{option}="), value)
        }
        None => (String::new(), current.as_str()),
    };
    let root = parse::command();
    let Some(position) = locate(&root, &before).filter(|_| !typed.starts_with('-')) else {
        return Ok(());
    };
    let mut items = Vec::new();
    // Errors are not reported, because they would appear in the middle of the user's command line.
    let _ = tokio::time::timeout(WAIT_MAX, fetch(&position, &mut items)).await;
    let subcommands = position
        .parent
        .into_iter()
        .flat_map(Command::get_subcommands);
    let names: BTreeSet<String> = items
        .iter()
        .filter_map(|item| position.name(item, typed))
        .chain(subcommands.map(|command| command.get_name().to_owned()))
        .filter(|name| name.starts_with(typed) && is_plain(name))
        .collect();
    for name in names {
        terminal.line(&format!("{prefix}{name}"))?;
    }
    Ok(())
}

/// Bash inserts a completion without quoting it.
fn is_plain(name: &str) -> bool {
    name.chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

/// Returns what follows `words`, if it is a name from the cluster.
fn locate<'a>(root: &'a Command, words: &[&'a str]) -> Option<Position<'a>> {
    let mut command = root;
    let mut options = BTreeMap::new();
    let mut positionals = 0;
    let mut pending: Option<&Arg> = None;
    for &word in words {
        if let Some(option) = pending.take() {
            options.extend(option.get_long().map(|long| (long, word)));
        } else if word == "--" {
            return None;
        } else if word.starts_with('-') {
            let (name, value) = word
                .split_once('=')
                .map_or((word, None), |(name, value)| (name, Some(value)));
            // `--project` and `--env` may also stand before the command's name.
            let scoped = root.find_subcommand("status").into_iter();
            let option = [command, root]
                .into_iter()
                .chain(scoped)
                .flat_map(Command::get_arguments)
                .find(|arg| {
                    arg.get_long()
                        .is_some_and(|long| name == format!("--{long}"))
                        || arg
                            .get_short()
                            .is_some_and(|short| name == format!("-{short}"))
                });
            match value {
                Some(value) => {
                    options.extend(option.and_then(Arg::get_long).map(|long| (long, value)))
                }
                None => pending = option.filter(|arg| arg.get_action().takes_values()),
            }
        } else if let Some(child) = command.find_subcommand(word).filter(|_| positionals == 0) {
            command = child;
        } else {
            positionals += 1;
        }
    }
    let arg = pending.or_else(|| command.get_positionals().nth(positionals))?;
    let label = arg.get_value_names().and_then(<[_]>::first);
    let kind = label?.split('|').find_map(|word| match word {
        "WORKLOAD" | "REPLICA" | "JOB" | "DATABASE" => Some(Kind::Workload),
        "ENV" | "ENVIRONMENT" => Some(Kind::Environment),
        "PROJECT" => Some(Kind::Project),
        "NODE" => Some(Kind::Node),
        _ => None,
    })?;
    let parent = (pending.is_none() && positionals == 0).then_some(command);
    Some(Position {
        kind,
        parent,
        options,
    })
}

impl Position<'_> {
    /// Returns an item's name, unless it is outside `--project` and `--env`. A typed `/` selects a qualified name.
    fn name(&self, item: &Value, typed: &str) -> Option<String> {
        let fields: &[&str] = match self.kind {
            Kind::Workload => &["project", "environment", "workload"],
            Kind::Environment => &["project", "name"],
            Kind::Project => &["project"],
            Kind::Node => &["name"],
        };
        let parts: Vec<&str> = fields
            .iter()
            .map(|field| item[field].as_str())
            .collect::<Option<_>>()?;
        let scope = ["project", "env"].map(|option| self.options.get(option));
        let qualifiers = &parts[..parts.len() - 1];
        if qualifiers
            .iter()
            .zip(scope)
            .any(|(part, wanted)| wanted.is_some_and(|wanted| wanted != part))
        {
            return None;
        }
        // The shortest form that matches. The empty word matches every short name.
        (0..parts.len())
            .rev()
            .map(|start| parts[start..].join("/"))
            .find(|name| name.starts_with(typed))
    }
}

/// Lists the objects in a subprocess, which is left to finish if it is slow. Interrupting it while it refreshes the
/// session would lose the single-use refresh token.
async fn fetch(position: &Position<'_>, items: &mut Vec<Value>) -> std::io::Result<()> {
    let list = match position.kind {
        Kind::Workload => "/v1/workloads?fields=project,environment,workload",
        Kind::Environment | Kind::Project => "/v1/envs?fields=project,name",
        Kind::Node => "/v1/nodes?fields=name",
    };
    let global = GlobalArgs {
        context: position.options.get("context").map(|&name| name.to_owned()),
        ..GlobalArgs::default()
    };
    let mut child = global
        .subprocess()?
        .args(["api", "--paginate", &format!("{list}&page_size={PAGE_MAX}")])
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    let stdout = child.stdout.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
    let mut lines = BufReader::new(stdout).lines();
    while let Some(line) = lines.next_line().await? {
        items.push(serde_json::from_str(&line)?);
    }
    Ok(())
}
