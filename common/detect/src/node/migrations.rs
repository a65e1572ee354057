//! Finds the command that migrates a Node.js application's database, which becomes its release command.

use super::install::Installed;
use super::package::Package;
use super::start::start_script;
use crate::tree::SourceTree;
use crate::{Draft, mentions, sqlite};

/// Commands that apply pending migrations, as the program and its subcommand.
const COMMANDS: [(&str, &str); 12] = [
    ("prisma", "migrate deploy"),
    ("drizzle-kit", "migrate"),
    ("knex", "migrate:latest"),
    ("sequelize", "db:migrate"),
    ("sequelize-cli", "db:migrate"),
    ("typeorm", "migration:run"),
    ("typeorm-ts-node-commonjs", "migration:run"),
    ("mikro-orm", "migration:up"),
    ("node-pg-migrate", "up"),
    ("db-migrate", "up"),
    ("payload", "migrate"),
    ("medusa", "db:migrate"),
];
/// Commands that change the schema without migrations. They count only if the project runs them at each deploy.
const PUSHES: [(&str, &str); 2] = [("prisma", "db push"), ("drizzle-kit", "push")];
/// The usual names of a script that applies migrations.
const SCRIPT_NAMES: [&str; 7] = [
    "migrate",
    "db:migrate",
    "migrate:up",
    "migrate:deploy",
    "migrate:latest",
    "migrate:prod",
    "migration:run",
];
/// The words of a script that does more than apply migrations, or that is not for production.
const UNSAFE_WORDS: &str = "test e2e ci dev development local staging seed reset fresh refresh undo revert rollback down drop setup";

fn runs_any(command: &str, known: &[(&str, &str)]) -> bool {
    known.iter().any(|(program, subcommand)| {
        mentions(command, program) && subcommand.split(' ').all(|word| mentions(command, word))
    })
}

/// Returns whether a command runs the project's own migration program, such as `node db/migrate.js`. A longer name
/// often belongs to a one-time conversion, which must not be repeated.
fn runs_own_program(command: &str) -> bool {
    let is_program = |word: &str| {
        let file = word.rsplit('/').next().unwrap_or_default();
        let stem = file.split('.').next();
        word.contains(['.', '/'])
            && matches!(stem, Some("migrate" | "migrations" | "run-migrations"))
    };
    let runtimes = ["node", "tsx", "ts-node", "bun"];
    runtimes.iter().any(|name| mentions(command, name))
        && command.split_whitespace().any(is_program)
}

/// Returns whether a command applies migrations, directly or through one script of the package.
fn migrates(package: &Package, command: &str) -> bool {
    let scripts = command.split("&&").filter_map(|command| {
        let mut words = command.split_whitespace();
        words.find(|word| ["npm", "pnpm", "yarn", "bun"].contains(word))?;
        package.script(words.find(|word| *word != "run" && !word.starts_with('-'))?)
    });
    let mut commands = scripts.chain([command]);
    commands.any(|command| {
        runs_any(command, &COMMANDS) || runs_any(command, &PUSHES) || runs_own_program(command)
    })
}

/// Splits a build script into the commands that build and those that migrate a database server, which no build can reach.
pub(super) fn split_build(
    tree: &SourceTree<'_>,
    package: &Package,
    name: &str,
) -> Option<(String, String)> {
    let script = package.script(name)?;
    let has_hook = ["pre", "post"].map(|hook| package.script(&format!("{hook}{name}")).is_some());
    // The parts must not depend on each other's shell.
    let is_simple = !script.contains([';', '|', '(', '"', '\'', '`'])
        && !["cd", "export", "source", "."]
            .iter()
            .any(|word| mentions(script, word));
    let (migrations, rest): (Vec<&str>, Vec<&str>) =
        (script.split("&&").map(str::trim)).partition(|command| migrates(package, command));
    let is_split = is_simple
        && !has_hook.contains(&true)
        && !migrations.is_empty()
        && sqlite::find(tree, Some("node")).is_none();
    is_split.then(|| (rest.join(" && "), migrations.join(" && ")))
}

/// Makes the package's migration script the release command, unless a Procfile or the start script decides that.
pub(super) fn plan(
    tree: &SourceTree<'_>,
    package: &Package,
    installed: Installed,
    draft: &mut Draft,
) {
    let own = ["prestart", "build", "postinstall"].map(|name| package.script(name));
    let declared = draft.commands();
    let mut commands = (own.into_iter().flatten())
        .chain(start_script(package).map(|(_, run)| run))
        .chain(declared.iter().map(String::as_str));
    if draft.release.is_some()
        || (draft.procfile.as_ref()).is_some_and(|one| one.file == crate::procfile::FILE)
        || commands.any(|command| migrates(package, command))
    {
        return;
    }
    let is_safe = |text: &str| {
        let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
        !words.any(|word| UNSAFE_WORDS.split(' ').any(|known| known == word))
    };
    let scripts = package.json["scripts"].as_object().into_iter().flatten();
    let is_known = |name: &str, script: &str| {
        runs_any(script, &COMMANDS) || (SCRIPT_NAMES.contains(&name) && runs_own_program(script))
    };
    let found = scripts
        .filter_map(|(name, script)| Some((name, script.as_str()?)))
        .filter(|(name, script)| is_known(name, script) && is_safe(name) && is_safe(script))
        .filter(|(_, script)| !script.contains("&&"))
        .min_by_key(|(name, _)| (!name.contains("prod"), name.len()));
    let Some((name, script)) = found else {
        let mut names = SCRIPT_NAMES.iter();
        let unknown = names.find(|name| package.script(name).is_some());
        let note = |name: &&str| {
            format!(
                "the `{name}` script is not run: if each deploy needs it, make it the `release_command`"
            )
        };
        // Prisma's migrations are found through its schema.
        draft
            .notes
            .extend(unknown.filter(|_| !package.depends("prisma")).map(note));
        return;
    };
    let is_migrations = |dir: &String| dir.ends_with("migrations") || dir == "drizzle";
    if runs_own_program(script) || super::source_dirs(tree).iter().any(is_migrations) {
        draft.release = Some((
            format!("{} run {}", installed.manager, shell_words::quote(name)),
            format!("the `{name}` script in package.json: {script}"),
        ));
    }
}
