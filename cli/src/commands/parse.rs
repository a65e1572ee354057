//! Builds the complete command tree and parses the command line with it.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, FromArgMatches};

use super::args::Cli;
use super::{aliases, habits, overview, scope_flags};
use crate::ui::error::closest_match;

/// Maximum number of similar commands suggested for a typo.
const SUGGESTIONS_MAX: usize = 3;
const FLAGS_PER_LINE: usize = 4;

/// Returns the commands declared by [`Cli`], with their aliases and the short help.
pub fn command() -> Command {
    overview::with_everyday_help(aliases::add(scope_flags::add(Cli::command(), "")))
}

/// Parses a command line, whose first word is the program name.
pub fn parse(
    words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
) -> Result<Cli, clap::Error> {
    let mut root = command();
    let words = scope_flags::rewrite(&root, words.into_iter().map(Into::into).collect())
        .map_err(|message| clap::Error::raw(ErrorKind::ArgumentConflict, format!("{message}\n")))?;
    if words.iter().any(|word| word == "--help-all") {
        root = overview::with_grouped_help(root);
    }
    let matches = root
        .try_get_matches_from_mut(&words)
        .map_err(|error| with_flag_suggestion(error, scope_flags::named_command(&root, &words)))
        .map_err(|error| without_hidden_suggestions(error, &root))
        .map_err(|error| with_stack_hint(error, &root, &words))
        .map_err(|error| habits::with_hint(error, &words))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
    let format = aliases::output_format(&matches);
    cli.global.json |= format == Some("json");
    cli.global.wide |= format == Some("wide");
    Ok(cli)
}

/// Suggests the closest flag for an unknown one, or else lists the command's flags. clap misses typos in short names, and
/// advises passing them as values.
fn with_flag_suggestion(mut error: clap::Error, command: &Command) -> clap::Error {
    let typed = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(typed))
            if error.kind() == ErrorKind::UnknownArgument && typed.starts_with('-') =>
        {
            typed.trim_start_matches('-').to_owned()
        }
        _ => return error,
    };
    let flags: Vec<&str> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set())
        .filter_map(clap::Arg::get_long)
        .collect();
    if flags.is_empty() || flags.contains(&typed.as_str()) {
        return error; // The flag is valid, but stands before its command.
    }
    error.remove(ContextKind::Suggested);
    let habit = (habits::FLAG_HABITS.into_iter())
        .find_map(|(habit, flag)| (habit == typed && flags.contains(&flag)).then_some(flag));
    if let Some(flag) = habit.or_else(|| closest_match(&typed, flags.iter().copied())) {
        error.insert(
            ContextKind::SuggestedArg,
            ContextValue::String(format!("--{flag}")),
        );
    } else if error.get(ContextKind::SuggestedArg).is_none() {
        let lines: Vec<String> = flags
            .chunks(FLAGS_PER_LINE)
            .map(|flags| format!("\n    --{}", flags.join("  --")))
            .collect();
        let tip = format!(
            "the options of '{}' are:{}",
            command.get_name(),
            lines.concat()
        );
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    error
}

/// Points to `optimus stack` if a command for one workload was given none or several, as with `docker compose`.
fn with_stack_hint(error: clap::Error, root: &Command, words: &[OsString]) -> clap::Error {
    let command = scope_flags::named_command(root, words);
    let is_top_level = root.get_subcommands().any(|top| std::ptr::eq(top, command));
    let is_typed = |word: &str| words.iter().any(|typed| typed == word);
    let is_flag = matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(typed)) if typed.starts_with('-'));
    let verb = match (error.kind(), command.get_name()) {
        (ErrorKind::InvalidSubcommand, "optimus") if is_typed("start") => "start",
        (ErrorKind::UnknownArgument, _) if is_flag && !is_typed("--all") => return error,
        (
            ErrorKind::MissingRequiredArgument | ErrorKind::UnknownArgument,
            verb @ ("stop" | "restart" | "rm"),
        ) if is_top_level => verb,
        _ => return error,
    };
    let text = error.to_string();
    let cause = text
        .split("\n\n")
        .next()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    let one = if verb == "start" { "restart" } else { verb };
    clap::Error::raw(
        error.kind(),
        format!(
            "{cause}\n\n  tip: for one workload, run 'optimus {one} <WORKLOAD>'\n  tip: for a whole environment, run 'optimus stack {verb} [PROJECT/ENV]'\n"
        ),
    )
}

/// Removes internal commands from the suggestions for a typo, because clap offers hidden commands too.
fn without_hidden_suggestions(mut error: clap::Error, root: &Command) -> clap::Error {
    if let Some(ContextValue::Strings(names)) = error.remove(ContextKind::SuggestedSubcommand) {
        let is_visible =
            |name: &String| !root.find_subcommand(name).is_some_and(Command::is_hide_set);
        // clap puts the closest match last.
        let names: Vec<String> = names
            .into_iter()
            .rev()
            .filter(is_visible)
            .take(SUGGESTIONS_MAX)
            .collect();
        if !names.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(names),
            );
        }
    }
    error
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Returns the parsed command line in a form that can be compared.
    fn parsed(line: &str) -> String {
        format!(
            "{:?}",
            parse(format!("optimus {line}").split(' '))
                .unwrap_or_else(|error| panic!("{line}: {error}"))
        )
    }

    #[test]
    fn no_alias_or_flag_conflicts_with_another() {
        command().debug_assert();
    }

    #[test]
    fn alternative_spellings_mean_the_same() {
        for (typed, canonical) in [
            ("secrets list", "secret ls"),
            ("volumes ls", "volume ls"),
            ("backups list db", "backup ls db"),
            ("node remove fra-1", "nodes rm fra-1"),
            ("deployment ls", "deployments list"),
            ("access user delete ana", "access users rm ana"),
            ("delete web", "rm web"),
            ("-p shop -eprod ps", "ps -p shop -e prod"),
            (
                "-p shop run job -p a=b",
                "run job --project shop --param a=b",
            ),
            ("secrets -p shop", "secret ls -p shop"),
            ("env -p shop -e prod", "env ls shop -e prod"),
            (
                "env set --reason x --freeze-until 2030-01-01T00:00:00Z prod -p shop",
                "env set shop/prod --reason x --freeze-until 2030-01-01T00:00:00Z",
            ),
            ("env show -e prod", "env show prod"),
            (
                "env diff staging prod -p shop",
                "env diff shop/staging prod",
            ),
            ("quota set --cpu 2 --project=shop", "quota set shop --cpu 2"),
            ("access can ana view -p shop", "access can ana view shop"),
            ("quota rm shop -e prod", "quota rm shop/prod"),
            (
                "policy forbid root host-mounts -p shop",
                "policy forbid shop root host-mounts",
            ),
            ("volume rm data -p shop -e prod", "volume rm shop/prod/data"),
            (
                "access grant ana viewer -p shop",
                "access grant ana viewer --in shop",
            ),
            ("services", "status"),
            ("ls", "status"),
            ("job ls --env prod", "jobs --env prod"),
            ("ps -o json", "ps --json"),
            ("-o json ps", "ps --json"),
            ("nodes --output json ls", "nodes ls --json"),
            ("secret ls -o wide", "secret ls --wide"),
            (
                "deploy --image nginx --replicas 2",
                "deploy --image nginx --replicas 2",
            ),
        ] {
            assert_eq!(parsed(typed), parsed(canonical), "{typed}");
        }
    }

    #[test]
    fn compose_habits_point_to_the_stack_commands() {
        let error = |line: &str| {
            parse(format!("optimus {line}").split(' '))
                .unwrap_err()
                .to_string()
        };
        for (line, verb) in [
            ("rm app web", "rm"),
            ("rm --all", "rm"),
            ("stop", "stop"),
            ("restart", "restart"),
            ("start", "start"),
        ] {
            assert!(
                error(line).contains(&format!("optimus stack {verb}")),
                "{line}: {}",
                error(line)
            );
        }
        for line in ["volume rm", "stop web --timeot 5s"] {
            assert!(!error(line).contains("stack"), "{line}");
        }
    }

    #[test]
    fn released_arguments_keep_their_meaning() {
        for (line, value) in [
            ("builds ls", "ls"),
            ("runs list", "list"),
            ("logs delete", "delete"),
            ("plan -o json", "json"),
        ] {
            let cli = parsed(line);
            assert!(
                cli.contains(&format!("\"{value}\"")) && cli.contains("json: false"),
                "{line}: {cli}"
            );
        }
        assert!(parse(["optimus", "cluster", "services"]).is_err());
        assert!(parse(["optimus", "ps", "-o", "yaml"]).is_err());
    }

    #[test]
    fn mistakes_get_a_useful_error() {
        for (line, expected) in [
            ("logs --evn prod", "similar argument exists: '--env'"),
            ("secret ls --jsno", "similar argument exists: '--json'"),
            ("logs --zzz", "--follow"),
            ("login --invitation x --with ci", "cannot be used with"),
            ("volume rm -p shop -e prod", "name is missing"),
            ("volume rm blog/prod/data -p shop", "conflicts"),
            ("env rm -p shop", "environment is missing"),
            ("env rm prod -yp shop", "separately"),
            ("access grant ana admin -e prod", "needs '--project'"),
            ("council -p shop pause", "unexpected argument"),
        ] {
            let error = parse(format!("optimus {line}").split(' '))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(expected) && !error.contains("as a value"),
                "{line}: {error}"
            );
        }
    }

    #[test]
    fn every_command_with_a_project_has_the_scope_flags() {
        // These belong to a whole project.
        let without_environment = ["pipelines", "repo", "policy", "projects"];
        let scoped_ids = [
            "project",
            "environment",
            "workload",
            "scope",
            "volume",
            "secret",
            "job",
            "place",
            "places",
        ];
        let mut root = command();
        root.build();
        let mut pending: Vec<_> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(|command| (command.get_name(), command))
            .collect();
        let mut missing = Vec::new();
        while let Some((group, command)) = pending.pop() {
            pending.extend(command.get_subcommands().map(|child| (group, child)));
            if !command
                .get_arguments()
                .any(|arg| scoped_ids.contains(&arg.get_id().as_str()))
            {
                continue;
            }
            let has = |long: &str, short: Option<char>| {
                command
                    .get_arguments()
                    .any(|arg| arg.get_long() == Some(long) && arg.get_short() == short)
            };
            let has_project = has("project", (group != "run").then_some('p'));
            let has_environment = has("env", Some('e')) || without_environment.contains(&group);
            if !has_project || !has_environment {
                missing.push((group, command.get_name()));
            }
        }
        assert!(missing.is_empty(), "{missing:?}");
    }
}
