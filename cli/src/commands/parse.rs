//! Builds the complete command tree and parses the command line with it.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory, FromArgMatches};

use super::args::Cli;
use super::{aliases, overview};

/// Maximum number of similar commands suggested for a typo.
const SUGGESTIONS_MAX: usize = 3;

/// Returns the commands declared by [`Cli`], with their aliases and the grouped help.
pub fn command() -> Command {
    overview::with_grouped_help(aliases::add(Cli::command()))
}

/// Parses a command line, whose first word is the program name.
pub fn parse(
    words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
) -> Result<Cli, clap::Error> {
    let mut root = command();
    let matches = root
        .try_get_matches_from_mut(words)
        .map_err(|error| without_hidden_suggestions(error, &root))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut root))?;
    let format = aliases::output_format(&matches);
    cli.global.json |= format == Some("json");
    cli.global.wide |= format == Some("wide");
    Ok(cli)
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
            ("services", "status"),
            ("ls", "status"),
            ("job ls --env prod", "jobs --env prod"),
            ("ps -o json", "ps --json"),
            ("-o json ps", "ps --json"),
            ("nodes --output json ls", "nodes ls --json"),
            ("secret ls -o wide", "secret ls --wide"),
            (
                "deploy --image nginx --copies 2",
                "deploy --image nginx --replicas 2",
            ),
        ] {
            assert_eq!(parsed(typed), parsed(canonical), "{typed}");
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
}
