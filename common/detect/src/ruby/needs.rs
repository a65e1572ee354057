//! Adds what Rails, Active Record and the job queues need although the application's code does not name it: databases,
//! migrations and a secret key. It also applies to an application that is built from its Dockerfile.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use optimus_common::spec::database::Engine;
use regex::Regex;

use super::database::{self, Database, is_setting, section, values};
use super::gems::Gems;
use super::{is_rails, pattern};
use crate::needs::{DatabaseNeed, KEY_LENGTH};
use crate::tree::SourceTree;
use crate::{Detected, Draft, docker};

/// Maximum number of scripts that are followed from the start commands.
const SCRIPTS_MAX: usize = 10;

static MIGRATION: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^[^#\n]*db:(?:migrate|prepare)"));
static IMAGE_COMMAND: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^(CMD|ENTRYPOINT)\s+(.+)"));
static RUNS_PROCFILE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?m)^[^#\n]*\b(?:Procfile|foreman start|overmind start|hivemind)\b")
});
static REQUIRES_MASTER_KEY: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^\s*config\.require_master_key\s*=\s*true\s*$"));

pub(crate) fn add(tree: &SourceTree<'_>, draft: &mut Draft) {
    if !matches!(draft.build.language.as_deref(), Some("ruby" | "docker")) {
        return;
    }
    let gems = Gems::read(tree);
    let is_rails = is_rails(tree, &gems);
    let dockerfile = draft.build.dockerfile.as_ref();
    let dockerfile = dockerfile.and_then(|file| tree.text(file));
    let image = Vec::from_iter(IMAGE_COMMAND.captures_iter(dockerfile.as_deref().unwrap_or("")));
    let image_scripts = with_scripts(tree, image.iter().map(|found| found[2].to_owned()));
    let process_scripts = with_scripts(tree, draft.commands());
    // Such processes share one container, and expect each other on localhost.
    if is_rails && !docker::is_generated(tree) && RUNS_PROCFILE.is_match(&image_scripts) {
        draft
            .procfile
            .take_if(|procfile| procfile.file == "Procfile" && procfile.release.is_none());
    }
    if is_rails {
        add_secret_key(tree, draft);
    }
    add_cache(tree, &gems, draft);

    let uses_active_record = is_rails || gems.has("sinatra-activerecord");
    let Some(database) = Database::read(tree, &gems).filter(|_| uses_active_record) else {
        return;
    };
    if let Some(need) = database.need() {
        draft.needs.database(need);
    }
    if database.adapter == "postgis" {
        draft.notes.push(format!(
            "{} uses PostGIS: give the database an `image` that has it, and add \"postgis\" to its `extensions`",
            database::FILE
        ));
    }
    // An image's own entry point decides for itself when to migrate.
    let is_left_to_image = draft.procfile.is_none()
        && (image.iter().any(|found| found[1] == *"ENTRYPOINT")
            || MIGRATION.is_match(&image_scripts));
    let is_migrated =
        draft.release.is_some() || is_left_to_image || MIGRATION.is_match(&process_scripts);
    let evidence = tree.first(&[database::FILE, "db/schema.rb", "db/structure.sql"]);
    let evidence = evidence.or(tree.has_dir("db/migrate").then_some("db/migrate"));
    if let Some(evidence) = evidence.filter(|_| !is_migrated) {
        let command = migration_command(tree, &database, is_rails);
        draft.release = Some((command.into(), evidence.into()));
    }
}

/// Gives the build the values from `app.json` that the Gemfile reads. Otherwise it would install other gems than the
/// application loads.
pub(crate) fn add_build_variables(tree: &SourceTree<'_>, found: &mut Detected) {
    if found.build.language.as_deref() != Some("ruby") {
        return;
    }
    let gemfile = tree.text("Gemfile").unwrap_or_default();
    let defaults = found.app.defaults();
    for read in database::VARIABLE.captures_iter(&gemfile) {
        let name = read[1].to_owned();
        if let Some(value) = defaults.get(&name) {
            let entry = found.build.env.entry(name);
            entry.or_insert_with(|| (*value).clone());
        }
    }
}

/// `db:prepare` also loads the seeds into a new database. Those are often sample data, so it runs only if it is needed
/// or the repository uses it.
fn migration_command(tree: &SourceTree<'_>, database: &Database, is_rails: bool) -> &'static str {
    let entrypoint = tree.peek("bin/docker-entrypoint").unwrap_or_default();
    let prepares = database.has_secondaries() || entrypoint.contains("db:prepare");
    match (is_rails, prepares) {
        (false, _) => "bundle exec rake db:migrate",
        (true, false) => "bundle exec rails db:migrate",
        (true, true) => "bundle exec rails db:prepare",
    }
}

fn add_secret_key(tree: &SourceTree<'_>, draft: &mut Draft) {
    let file = "config/environments/production.rb";
    if REQUIRES_MASTER_KEY.is_match(&tree.peek(file).unwrap_or_default()) {
        // The credentials hold the secret key.
        let because = format!("{file} requires the key of the credentials");
        draft.needs.require("RAILS_MASTER_KEY", because);
    } else {
        let because = "Rails signs its sessions with it";
        (draft.needs).secret_key("SECRET_KEY_BASE", KEY_LENGTH, because);
    }
}

fn add_cache(tree: &SourceTree<'_>, gems: &Gems, draft: &mut Draft) {
    let queue = gems.first(&["sidekiq", "resque"]);
    let cable = tree.peek("config/cable.yml").unwrap_or_default();
    let cable = Vec::from_iter(cable.lines().filter(is_setting));
    let cable = section(&cable, |line| line.starts_with("production:")).unwrap_or_default();
    // Rails generates this file even if the application has no client for Redis.
    let has_cable = gems.has("redis") && values(cable, "url").any(|url| url.contains("REDIS_URL"));
    let because = match queue {
        Some(queue) => format!("{queue} reads REDIS_URL"),
        None if has_cable => "config/cable.yml reads REDIS_URL".to_owned(),
        None => return,
    };
    let need = DatabaseNeed::url(Engine::Valkey, "REDIS_URL", because);
    draft.needs.database(need);
    if queue == Some("sidekiq") && draft.procfile.is_none() && draft.build.dockerfile.is_none() {
        draft.notes.push(
            "no process runs Sidekiq's jobs: add a Procfile with `web:` and `worker: sidekiq`"
                .into(),
        );
    }
}

/// Returns the commands, followed by the text of the repository's scripts that they run, directly or not.
fn with_scripts(tree: &SourceTree<'_>, commands: impl IntoIterator<Item = String>) -> String {
    let mut texts = Vec::from_iter(commands);
    let mut read = BTreeSet::new();
    let mut next = 0;
    while let Some(text) = texts.get(next).cloned() {
        next += 1;
        let words = text.split(|c: char| !(c.is_alphanumeric() || "./_-".contains(c)));
        for script in words.filter_map(|word| script_named(tree, word)) {
            if read.len() < SCRIPTS_MAX && read.insert(script.to_owned()) {
                texts.extend(tree.peek(script));
            }
        }
    }
    texts.join("\n")
}

/// Returns the repository's script that a word names. An image's absolute path begins with the application's directory.
fn script_named<'w>(tree: &SourceTree<'_>, word: &'w str) -> Option<&'w str> {
    let is_script = word.contains("bin/") || word.ends_with(".sh");
    let suffixes = word.match_indices('/').map(|(at, _)| &word[at + 1..]);
    let mut paths = [word].into_iter().chain(suffixes).filter(|_| is_script);
    paths.find(|path| !path.starts_with(['/', '.']) && !path.contains("..") && tree.has(path))
}
