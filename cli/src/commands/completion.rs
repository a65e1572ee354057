//! `optimus completion`: generates shell completion scripts.

use std::io::Write;

use clap::{Command, CommandFactory, ValueHint};
use clap_complete::Shell;

use super::args::Cli;
use super::scope_flags;
use crate::ui::error::Failure;

pub const EXAMPLES: &str = "Examples:
  source <(optimus completion bash)
  optimus completion zsh > \"${fpath[1]}/_optimus\"
  optimus completion fish > ~/.config/fish/completions/optimus.fish";

/// The first line of the generated function in bash and zsh. The hooks below follow it.
const FUNCTION_START: &str = "_optimus() {\n";
const BASH_HOOK: &str = r#"    COMPREPLY=($("$1" complete-names -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null))
    [[ ${#COMPREPLY[@]} -eq 0 ]] || return 0
"#;
const ZSH_HOOK: &str = r#"    local -a names
    names=(${(f)"$("$words[1]" complete-names -- "${(@)words[2,CURRENT]}" 2>/dev/null)"})
    (( $#names )) && compadd -Q -a names && return 0
"#;
const FISH_HOOK: &str = r#"function __fish_optimus_names
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l program $words[1]
    set -e words[1]
    $program complete-names -- $words "$current" 2>/dev/null | string replace -r '^--.*=' ''
end
complete -c optimus -a '(__fish_optimus_names)'
"#;

#[derive(Debug, clap::Args)]
pub struct Args {
    shell: Shell,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    // Generate into a buffer first, because the generator panics on a closed pipe.
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut visible_commands(), "optimus", &mut text);
    let script = with_names(args.shell, &String::from_utf8_lossy(&text));
    std::io::stdout().lock().write_all(script.as_bytes())?;
    Ok(())
}

/// Makes a generated script also offer names from the cluster.
fn with_names(shell: Shell, script: &str) -> String {
    let insert = |hook| script.replacen(FUNCTION_START, &format!("{FUNCTION_START}{hook}"), 1);
    match shell {
        Shell::Bash => insert(BASH_HOOK),
        Shell::Zsh => insert(ZSH_HOOK),
        Shell::Fish => {
            // For the value of an option, fish uses only the rules that name the option.
            let takes_name = |line: &str| {
                [" -l project ", " -l env ", " -l node "]
                    .iter()
                    .any(|option| line.contains(option))
            };
            let lines = script.lines().map(|line| match takes_name(line) {
                true => format!("{line} -a '(__fish_optimus_names)'\n"),
                false => format!("{line}\n"),
            });
            lines.chain([FISH_HOOK.to_owned()]).collect()
        }
        _ => script.to_owned(),
    }
}

/// Returns the command tree without the internal commands, which the generator would otherwise offer.
fn visible_commands() -> Command {
    let all = without_file_names(scope_flags::add(Cli::command(), ""));
    Command::new("optimus")
        .version(env!("CARGO_PKG_VERSION"))
        .disable_help_subcommand(true)
        .args(all.get_arguments().cloned())
        .subcommands(
            all.get_subcommands()
                .filter(|command| !command.is_hide_set())
                .cloned(),
        )
}

/// Stops shells from offering file names as projects, environments and contexts.
fn without_file_names(command: Command) -> Command {
    command
        .mut_args(|arg| {
            if matches!(arg.get_long(), Some("project" | "env" | "context")) {
                arg.value_hint(ValueHint::Other)
            } else {
                arg
            }
        })
        .mut_subcommands(without_file_names)
}
