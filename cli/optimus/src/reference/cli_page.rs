//! Generates `cli.md` from the command-line definition. It does not use clap's help text, which depends on the terminal.

use clap::builder::StyledStr;
use clap::{Arg, Command};
use optimus_cli::commands::parse;

use super::{check_page, code_block, markdown, table};

const INTRODUCTION: &str = "\
# CLI reference

`optimus help COMMAND` prints the same information in a terminal. See also the [exit codes](errors.md#exit-codes) and the
[environment variables](configuration.md#environment-variables).

";

#[test]
fn reference_page_cli_is_current() {
    crate::commands::install();
    let mut root = parse::command();
    root.build();
    let mut commands: Vec<&Command> = visible(&root).collect();
    commands.sort_by_key(|command| command.get_name());
    let mut page = INTRODUCTION.to_owned();
    page += &table(
        ["Command", "Description"],
        commands.iter().map(|command| index_row("optimus", command)),
    );
    page += "## Global options\n\n";
    page += &table(
        ["Option", "Description"],
        root.get_arguments()
            .filter(|arg| !arg.is_hide_set())
            .map(argument_row),
    );
    for command in commands {
        page += &section(&root, "optimus", command);
    }
    assert!(
        page.contains("\n## optimus deploy\n") && page.contains("\n### optimus nodes join-token\n")
    );
    assert!(
        !page.contains("backup-worker"),
        "hidden commands are not documented"
    );
    check_page("cli.md", &page);
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
}

fn prose(text: Option<&StyledStr>) -> String {
    text.map(|text| markdown(&text.to_string()))
        .unwrap_or_default()
}

fn index_row(parent: &str, command: &Command) -> [String; 2] {
    let name = command.get_name();
    [
        format!("[`{name}`](#{}-{name})", parent.replace(' ', "-")),
        prose(command.get_about()),
    ]
}

/// Documents a command, followed by its subcommands.
fn section(root: &Command, parent: &str, command: &Command) -> String {
    let path = format!("{parent} {}", command.get_name());
    let level = "#".repeat(path.split(' ').count());
    let mut text = format!(
        "{level} {path}\n\n{}\n\n",
        prose(command.get_long_about().or(command.get_about()))
    );
    text += &code_block("text", &command.clone().render_usage().to_string());
    let aliases: Vec<String> = command
        .get_all_aliases()
        .map(|alias| format!("`{alias}`"))
        .collect();
    if !aliases.is_empty() {
        text += &format!("Aliases: {}\n\n", aliases.join(", "));
    }
    text += &table(
        ["Command", "Description"],
        visible(command).map(|subcommand| index_row(&path, subcommand)),
    );
    let is_global = |arg: &Arg| {
        (arg.is_global_set() || arg.get_id() == "help")
            && root
                .get_arguments()
                .any(|global| global.get_id() == arg.get_id())
    };
    let mut arguments: Vec<&Arg> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !is_global(arg))
        .collect();
    arguments.sort_by_key(|arg| !arg.is_positional());
    text += &table(
        ["Argument", "Description"],
        arguments.into_iter().map(argument_row),
    );
    if let Some(examples) = command.get_after_help() {
        text += &code_block("text", &examples.to_string());
    }
    text.extend(visible(command).map(|subcommand| section(root, &path, subcommand)));
    text
}

fn argument_row(arg: &Arg) -> [String; 2] {
    let short = arg
        .get_short()
        .map(|short| format!("-{short}, "))
        .filter(|_| arg.get_long().is_some())
        .unwrap_or_default();
    let mut description = prose(arg.get_long_help().or(arg.get_help()));
    let mut note = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            description += &format!(" [{label}: `{}`]", values.join("`, `"));
        }
    };
    if arg.get_action().takes_values() {
        let values = arg
            .get_possible_values()
            .into_iter()
            .filter(|value| !value.is_hide_set());
        note(
            "values",
            values.map(|value| value.get_name().to_owned()).collect(),
        );
        let defaults = arg
            .get_default_values()
            .iter()
            .filter(|_| !arg.is_hide_default_value_set());
        note(
            "default",
            defaults
                .map(|value| value.to_string_lossy().into_owned())
                .collect(),
        );
    }
    note(
        "env",
        arg.get_env()
            .iter()
            .map(|name| name.to_string_lossy().into_owned())
            .collect(),
    );
    note(
        "aliases",
        arg.get_all_aliases()
            .into_iter()
            .flatten()
            .map(|alias| format!("--{alias}"))
            .collect(),
    );
    [
        format!("`{short}{arg}`"),
        description.trim_start().to_owned(),
    ]
}
