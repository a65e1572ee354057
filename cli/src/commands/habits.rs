//! Points from the commands of Heroku, Railway, Fly.io, Vercel and Dokku, and from removed names, to their equivalents.

use std::ffi::OsString;

use clap::error::ErrorKind;

/// Foreign commands, and the command to run instead. `a:b` also stands for `a b`, and `a` for any other `a:b`.
const HABITS: &[(&str, &str)] = &[
    ("up push launch apply create apps:create", "deploy"),
    (
        "config:set vars:set vars:add variables:set variables:--set env:add",
        "set WORKLOAD NAME=VALUE",
    ),
    (
        "config:unset vars:unset vars:rm variables:delete",
        "unset WORKLOAD NAME",
    ),
    ("config config:get vars:get env:pull", "vars"),
    ("addons pg postgres mysql redis", "db"),
    (
        "add addons:create addons:add postgres:create",
        "db create NAME --engine postgres --version 17",
    ),
    ("redis:create", "db create NAME --engine valkey --version 9"),
    ("connect psql pg:psql redis:cli", "db shell NAME"),
    ("pg:backups", "backup ls NAME"),
    ("apps", "projects"),
    ("info apps:info", "status"),
    ("destroy apps:destroy", "down"),
    ("ps:scale", "set WORKLOAD replicas=2"),
    ("redeploy ps:restart", "restart WORKLOAD"),
    ("ps:stop", "stop WORKLOAD"),
    ("ssh shell bash ps:exec", "exec WORKLOAD -- sh"),
    ("releases:rollback", "rollback WORKLOAD"),
    ("activity releases:info", "history"),
    ("domains:add certs:add", "domains add HOST WORKLOAD"),
    ("maintenance:on maintenance:off", "help maintenance"),
    ("pipelines:promote", "promote --from staging --to prod"),
    ("link git:remote", "repo connect URL"),
    ("logs:-a logs:--app", "logs --project NAME"),
    ("auth", "login"),
    ("dashboard", "console"),
    ("backup:drill", "backup test-restore WORKLOAD"),
    ("access:replace-signing-key", "access rotate-signing-key"),
];

/// Flags that do not exist, each with the flag to suggest if the command has it.
pub(super) const FLAG_HABITS: [(&str, &str); 8] = [
    ("beside", "to-new-volume"),
    ("copies", "replicas"),
    ("copies-in", "destination"),
    ("max-copies", "max-replicas"),
    ("on", "node"),
    ("open", "unprotected"),
    ("thaw", "unfreeze"),
    ("why", "reason"),
];

/// Replaces clap's guess if a command line that failed to parse is known from another product.
pub(super) fn with_hint(error: clap::Error, words: &[OsString]) -> clap::Error {
    if error.kind() == ErrorKind::InvalidValue && words.last().is_some_and(|word| word == "--tail")
    {
        return with_tip(&error, "logs --follow");
    }
    let find = |typed: &str| {
        HABITS
            .iter()
            .find(|(habits, _)| habits.split(' ').any(|habit| habit == typed))
    };
    let word = |at: usize| {
        words
            .get(at)
            .and_then(|word| word.to_str())
            .unwrap_or_default()
    };
    let group = word(1)
        .split(':')
        .next()
        .filter(|_| error.kind() == ErrorKind::InvalidSubcommand);
    let habit = find(&format!("{}:{}", word(1), word(2)))
        .or_else(|| group.and_then(|group| find(word(1)).or_else(|| find(group))));
    let Some((_, command)) = habit else {
        return error;
    };
    let is_unknown = matches!(
        error.kind(),
        ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument
    );
    if !is_unknown || command.starts_with(&format!("{} {}", word(1), word(2))) {
        return error;
    }
    with_tip(&error, command)
}

fn with_tip(error: &clap::Error, command: &str) -> clap::Error {
    let text = error.to_string();
    let cause = text
        .lines()
        .next()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    clap::Error::raw(
        error.kind(),
        format!("{cause}\n\n  tip: run 'optimus {command}'\n"),
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::commands::parse::parse;

    #[test]
    fn removed_name_is_refused_with_its_replacement() {
        for (line, replacement) in [
            ("scale web --copies 2", "--replicas"),
            ("quota set shop --copies=2", "--replicas"),
            ("deploy --image app --copies 2", "--replicas"),
            ("env set shop/prod --max-copies 2", "--max-replicas"),
            ("env set shop/prod --open", "--unprotected"),
            ("env set shop/prod --thaw", "--unfreeze"),
            ("env set shop/prod --why x", "--reason"),
            ("backup restore db --beside", "--to-new-volume"),
            ("backup restore db --on a", "--node"),
            ("backup check db --copies-in a", "--destination"),
            ("backup drill db", "backup test-restore"),
            ("access replace-signing-key", "access rotate-signing-key"),
        ] {
            let error = parse(format!("optimus {line}").split(' '))
                .err()
                .unwrap()
                .to_string();
            let tip = error.lines().find(|line| line.contains("tip:"));
            assert!(
                tip.is_some_and(|tip| tip.contains(replacement)),
                "{line}: {error}"
            );
        }
    }

    #[test]
    fn every_suggested_command_is_valid() {
        for (_, command) in HABITS {
            let line = format!(
                "optimus {}",
                command.replace("HOST", "a.example").to_lowercase()
            );
            if let Err(error) = parse(line.split(' ')) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn foreign_commands_get_a_hint_and_other_mistakes_keep_theirs() {
        for (line, expected) in [
            ("up", "'optimus deploy'"),
            ("config:set A=1", "'optimus set "),
            ("vars set A=1", "'optimus set "),
            ("addons:open x", "'optimus db'"),
            ("domains add --evn prod", "'--env'"),
            ("logs --tail", "--follow"),
            ("deplyo", "similar"),
        ] {
            let error = parse(format!("optimus {line}").split(' '))
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
