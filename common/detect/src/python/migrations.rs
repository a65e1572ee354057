//! Chooses the command that applies a Python project's migrations, unless the project runs them itself.

use std::sync::LazyLock;

use regex::Regex;

use super::{Dependencies, Settings, app, pattern, read_source};
use crate::tree::SourceTree;
use crate::{Decision, Detected, quoting};

/// Matches a command that migrates, or a script that may.
static MAY_MIGRATE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"\b(?:upgrade|migrate|deploy)\b|\.sh\b"));
/// Matches the application in a server's command line, as in `gunicorn shop:app`.
static TARGET: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"[\s"']([A-Za-z_][\w.]*:[A-Za-z_]\w*)(?:[\s"'(]|$)"#));
/// Matches the command of an image that has the project's programs in `PATH`.
static DIRECT_SERVER: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?m)^CMD\W+(?:exec )?(?:gunicorn|uvicorn|daphne|hypercorn|granian|uwsgi|fastapi)\b.*")
});
static COPIES_SOURCE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^(?:COPY|ADD)(?: --chown=\S+)? \./? "));

pub(super) fn add(
    tree: &SourceTree<'_>,
    settings: Option<&Settings>,
    deps: &Dependencies,
    found: &mut Detected,
) {
    if found.release_command.is_some() {
        return;
    }
    let commands = match &found.build.dockerfile {
        Some(file) => image_command(tree, file),
        None => {
            let runs = found.processes.iter().filter_map(|one| one.run.as_deref());
            Some(Vec::from_iter(runs).join("\n"))
        }
    };
    let Some(commands) = commands.filter(|text| !MAY_MIGRATE.is_match(text)) else {
        return;
    };
    let (command, because) = match settings {
        // An image may have either directory as its own.
        Some(settings) if settings.manage != "manage.py" => return,
        Some(settings) => (django_command(&settings.manage), "manage.py"),
        None if deps.has("flask-migrate") && tree.has("migrations/env.py") => {
            (flask_command(tree, deps, &commands), "migrations/env.py")
        }
        None if deps.has("alembic") && tree.has("alembic.ini") => {
            ("alembic upgrade head".to_owned(), "alembic.ini")
        }
        None => return,
    };
    found.decisions.push(Decision {
        what: "release".into(),
        value: command.clone(),
        because: because.into(),
        change: Some(format!("release_command = {}", quoting::quoted(&command))),
    });
    found.release_command = Some(command);
}

pub(super) fn django_command(manage: &str) -> String {
    format!("python {manage} migrate --noinput")
}

/// Names the application in a variable, because Flask has had `--app` only since version 2.2.
fn flask_command(tree: &SourceTree<'_>, deps: &Dependencies, commands: &str) -> String {
    let served = TARGET.captures(commands).map(|found| found[1].to_owned());
    let target = served.or_else(|| app::target(tree, deps));
    match target.filter(|_| !tree.has(".flaskenv")) {
        Some(target) => format!("FLASK_APP={target} flask db upgrade"),
        None => "flask db upgrade".to_owned(),
    }
}

/// Returns the command of an image that has the whole source and starts its server without an entrypoint, which could
/// migrate.
fn image_command(tree: &SourceTree<'_>, dockerfile: &str) -> Option<String> {
    let text = read_source(tree, dockerfile)?.replace("\\\n", " ");
    let last_stage = text.rsplit("\nFROM ").next()?;
    let is_plain = COPIES_SOURCE.is_match(last_stage) && !text.contains("ENTRYPOINT");
    let command = DIRECT_SERVER.find(last_stage).filter(|_| is_plain)?;
    Some(command.as_str().to_owned())
}
