//! What an application from Heroku expects besides its Procfile: variables, and notes about what does not carry over.

use std::collections::BTreeMap;

use optimus_common::spec::processes::DYNO;

use super::tree::SourceTree;
use super::{Detected, Process, mentions};

/// Files that Heroku reads, and what to do instead.
const UNREAD_FILES: [(&str, &str); 5] = [
    (
        ".profile",
        "set its variables in `env`, and put its commands before the one in `run`",
    ),
    (".slugignore", "copy its patterns to .optimusignore"),
    (
        ".buildpacks",
        "run `optimus init --dockerfile` for system packages",
    ),
    (
        "heroku.yml",
        "set its commands as `run` and `release_command` in optimus.toml",
    ),
    ("static.json", "set its routes and headers in optimus.toml"),
];
/// Programs that a buildpack adds to the application.
const BUILDPACK_PROGRAMS: [&str; 5] = [
    "bin/start-nginx",
    "bin/start-nginx-solo",
    "bin/start-pgbouncer",
    "bin/start-stunnel",
    "bin/qgtunnel",
];
/// Python packages that reject the scheme `postgres://`.
const REJECT_SHORT_SCHEME: [&str; 3] = ["sqlalchemy", "sqlmodel", "alembic"];

/// How an application from Heroku is set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heroku {
    /// Whether PostgreSQL's URL starts with `postgres://`, as it does there.
    has_short_scheme: bool,
}

impl Heroku {
    /// Recognises an application from Heroku, and adds its notes.
    pub(super) fn detect(tree: &SourceTree<'_>, found: &mut Detected) -> Option<Heroku> {
        if !tree.has("Procfile") && found.app.is_empty() && found.hooks.is_empty() {
            return None;
        }
        for (file, advice) in UNREAD_FILES.iter().filter(|(file, _)| tree.has(file)) {
            found.notes.push(format!("{file} is not read: {advice}"));
        }
        if tree.has_dir(".profile.d") {
            let advice = UNREAD_FILES[0].1;
            found
                .notes
                .push(format!(".profile.d is not read: {advice}"));
        }
        if found.build.dockerfile.is_none() {
            let procfile = tree.text("Procfile").unwrap_or_default();
            let runs = found.processes.iter().filter_map(|one| one.run.as_deref());
            let commands = Vec::from_iter(runs.chain(found.release_command.as_deref())).join("\n");
            let is_missing = |program: &&str| mentions(&commands, program) && !tree.has(program);
            for program in BUILDPACK_PROGRAMS.into_iter().filter(is_missing) {
                found.notes.push(format!(
                    "{program} comes from a buildpack and does not exist here: remove it from the command"
                ));
            }
            if procfile
                .split([' ', '='])
                .any(|word| word.starts_with("/app/"))
            {
                found.notes.push(
                    "the application's directory is not /app: use relative paths in the Procfile"
                        .into(),
                );
            }
        }
        let manifests = ["requirements.txt", "pyproject.toml", "Pipfile", "uv.lock"];
        let texts = manifests.iter().filter_map(|file| tree.peek(file));
        let text = texts.collect::<String>().to_lowercase();
        Some(Heroku {
            has_short_scheme: !REJECT_SHORT_SCHEME.iter().any(|name| text.contains(name)),
        })
    }

    /// Adds the variables that Heroku gives a process, unless they are set.
    pub(super) fn add_variables(
        self,
        env: &mut BTreeMap<String, String>,
        found: &Detected,
        process: &Process,
    ) {
        let mut add = |name: &str, value: &str| {
            env.entry(name.to_owned())
                .or_insert_with(|| value.to_owned());
        };
        add(DYNO, &format!("{}.1", process.role()));
        if found.build.language.as_deref() == Some("python") {
            add("PYTHONPATH", ".");
            // gunicorn and uvicorn otherwise ignore X-Forwarded-Proto from an ingress on another node.
            add("FORWARDED_ALLOW_IPS", "*");
        }
    }

    /// Rewrites a reference to the URL of the PostgreSQL database `name` with Heroku's scheme.
    pub(super) fn rewrite_url(self, value: &mut String, name: &str) {
        let part = |part: &str| format!("{{{{ databases.{name}.{part} }}}}");
        if self.has_short_scheme && *value == part("url") {
            let [user, password, host, port, database] =
                ["user", "password", "host", "port", "name"].map(part);
            *value = format!("postgres://{user}:{password}@{host}:{port}/{database}");
        }
    }
}
