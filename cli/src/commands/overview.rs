//! The top-level help: one screen of everyday commands, and all commands in groups with `--help-all`.

use std::fmt::Write as _;

use clap::{Arg, ArgAction, Command};

/// The commands of `--help`, which must fit a terminal of 24 lines.
const EVERYDAY: [(&str, &str); 17] = [
    (
        "setup",
        "Set up a server; `optimus dev` runs one on this machine",
    ),
    ("login", "Log in to a cluster"),
    ("deploy", "Deploy this directory"),
    ("repo", "Deploy a git repository on every push"),
    ("status", "Show services and their health"),
    ("open", "Open a service or the console in a browser"),
    ("logs", "Show, follow and search logs"),
    ("diagnose", "Find the cause of a problem"),
    ("history", "Show who changed what, and whether it worked"),
    ("rollback", "Roll back to the previous release"),
    ("vars", "List variables"),
    ("set", "Change a variable, the replicas or another setting"),
    ("secret", "Set and list secrets"),
    ("db", "Create and manage databases"),
    ("backup", "Protect data, and restore it"),
    ("domains", "Add and list domains"),
    ("run", "Run a one-off command or a job"),
];

/// Every visible command belongs to exactly one group.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Get started",
        &[
            "setup", "dev", "init", "import", "validate", "login", "console",
        ],
    ),
    (
        "Deploy",
        &[
            "deploy",
            "plan",
            "template",
            "repo",
            "pipelines",
            "scale",
            "restart",
            "run",
            "stop",
            "rm",
            "stack",
            "down",
        ],
    ),
    (
        "Control a deployment",
        &[
            "rollback", "promote", "approve", "pause", "resume", "abort", "retry",
        ],
    ),
    (
        "Inspect",
        &[
            "status",
            "open",
            "alerts",
            "council",
            "ps",
            "top",
            "events",
            "history",
            "deployments",
            "releases",
            "builds",
            "jobs",
            "runs",
            "projects",
        ],
    ),
    (
        "Debug",
        &[
            "logs",
            "errors",
            "requests",
            "diagnose",
            "explain",
            "exec",
            "action",
            "port-forward",
            "cp",
            "signal",
            "doctor",
            "support-bundle",
        ],
    ),
    (
        "Data and configuration",
        &[
            "vars",
            "set",
            "unset",
            "maintenance",
            "overrides",
            "secret",
            "config",
            "env",
            "domains",
            "db",
            "volume",
            "backup",
        ],
    ),
    (
        "Cluster",
        &[
            "server",
            "agent",
            "cluster",
            "nodes",
            "pool",
            "quota",
            "policy",
            "rebalance",
            "webhooks",
            "notifications",
            "otlp",
            "healthcheck",
            "teardown",
        ],
    ),
    (
        "Access",
        &["whoami", "logout", "context", "access", "audit"],
    ),
    ("Other", &["api", "mcp", "completion", "version", "help"]),
];

const EXAMPLES: &str = "  optimus dev              Start a single-node cluster on this machine
  optimus init             Create an optimus.toml
  optimus deploy           Deploy this directory and wait until it is ready
  optimus explain web-0    Diagnose a replica
  optimus ps -o json       List replicas as JSON";

const FOOTER: &str = "Run `optimus help COMMAND` for the flags and examples of a command.
Help topics: exit-codes, environment, credentials";

/// Limits the help of `root` to the everyday commands. The others are not hidden from completion or the reference.
pub fn with_everyday_help(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut template =
        format!("{{about}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n");
    for (name, about) in EVERYDAY {
        let _ = writeln!(template, "  {literal}{name:<8}{literal:#}  {about}");
    }
    template.push_str(
        "\nAll commands: `optimus --help-all`. Flags and examples: `optimus help COMMAND`.",
    );
    let all = Arg::new("help-all")
        .long("help-all")
        .action(ArgAction::HelpShort)
        .help("List all commands");
    root.help_template(template).arg(all)
}

/// Replaces the flat command list in the help of `root` with the groups.
pub fn with_grouped_help(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = GROUPS
        .iter()
        .flat_map(|(_, names)| names.iter())
        .map(|name| name.len())
        .max()
        .unwrap_or(0);
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    // Writing to a String cannot fail.
    for (title, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{title}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let _ = writeln!(
                template,
                "  {literal}{name}{literal:#}{}  {about}",
                " ".repeat(width - name.len())
            );
        }
    }
    let _ = write!(
        template,
        "\n{header}Options:{header:#}\n{{options}}\n\n{header}Examples:{header:#}\n{EXAMPLES}\n\n{FOOTER}"
    );
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::parse;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = parse::command();
        let mut visible: Vec<&str> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible, "update GROUPS");
    }
}
