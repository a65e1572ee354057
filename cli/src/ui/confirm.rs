//! Confirmation prompts for irreversible commands.

use std::io::{self, BufRead};

use optimus_api_types::v1::HazardName;

use super::error::{Exit, Failure, escape_control};
use super::output::Terminal;

/// Prints `warning` and asks for confirmation, unless `yes` is set or there is no terminal. Scripts are never blocked.
pub fn confirm_if_interactive(
    terminal: &Terminal,
    yes: bool,
    warning: &str,
) -> Result<(), Failure> {
    if yes || !is_interactive(terminal) {
        Ok(())
    } else {
        prompt(terminal, warning)
    }
}

/// Prints `warning` and asks for confirmation, unless `yes` is set. Fails if there is no terminal.
pub fn confirm_required(terminal: &Terminal, yes: bool, warning: &str) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !is_interactive(terminal) {
        return Err(Failure::usage("confirmation required")
            .because(warning)
            .hint("pass --yes in non-interactive use"));
    }
    prompt(terminal, warning)
}

/// Asks whether to accept the hazards of a change that is held. Only a user at a terminal can, whatever `--yes` says.
pub fn accepts(terminal: &Terminal, held: &Failure) -> Result<bool, Failure> {
    if held.hazards.is_empty() || !is_interactive(terminal) {
        return Ok(false);
    }
    held.print(terminal);
    let names = HazardName::join(&held.hazards);
    match ask(terminal, &format!("Accept {names}?"))? {
        true => Ok(true),
        false => Err(Failure::quiet(held.exit)),
    }
}

pub fn is_interactive(terminal: &Terminal) -> bool {
    terminal.stdin_tty && terminal.stderr_tty
}

fn prompt(terminal: &Terminal, warning: &str) -> Result<(), Failure> {
    terminal.note_paragraph(&escape_control(warning));
    if ask(terminal, "Continue?")? {
        Ok(())
    } else {
        Err(Failure::new(Exit::Failed, "cancelled; nothing was changed"))
    }
}

/// Asks a question whose default answer is no.
pub fn ask(terminal: &Terminal, question: &str) -> Result<bool, Failure> {
    terminal.note_raw(&format!("{question} [y/N] "));
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(is_yes(&answer))
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_yes_confirms() {
        assert!(is_yes("y\n") && is_yes(" Yes\r\n"));
        assert!(!is_yes("\n") && !is_yes("") && !is_yes("no\n") && !is_yes("yesterday\n"));
    }
}
