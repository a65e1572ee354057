//! Detects Ruby projects: Rails, Rack, Jekyll and plain programs, with their gems installed by Bundler.

mod database;
mod gems;
mod needs;
#[cfg(test)]
mod tests;
mod uploads;

use std::sync::LazyLock;

use optimus_common::spec::is_plain_path;
use regex::Regex;

use self::database::Database;
use self::gems::Gems;
pub(super) use self::needs::{add as add_needs, add_build_variables};
pub(super) use self::uploads::STORAGE;
use super::tree::SourceTree;
use super::{
    AtRun, DetectError, Draft, FRAMEWORK_MEMORY, START_HINT, mentions, node, port_of, site,
    versions,
};

const MAINS: [&str; 4] = ["app.rb", "main.rb", "server.rb", "bot.rb"];
/// Programs that a Procfile starts without `bundle exec`, because Heroku puts the bundle on `PATH`.
const BUNDLED_PROGRAMS: &str =
    "ruby|rake|rails|rackup|puma|unicorn|thin|falcon|passenger|sidekiq|good_job|clockwork";
const GEMS_DIR: &str = "vendor/bundle";
/// Rails loads the whole application at startup.
const RAILS_MEMORY: &str = "256M..1G";

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

static RUBY: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^\s*ruby[ (]([^#\n]+)"));
static REQUIREMENT: LazyLock<Regex> = LazyLock::new(|| pattern(r#"["']([~<>=! ]*\d[\d.]*)["']"#));
static API_ONLY: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^\s*config\.api_only\s*=\s*true"));

/// The data that a Ruby application writes into its own directory.
pub(super) struct DataFiles {
    pub uses_sqlite: bool,
    /// The primary database comes first.
    pub sqlite_files: Vec<String>,
    pub upload_dirs: Vec<String>,
}

pub(super) fn data_files(tree: &SourceTree<'_>) -> DataFiles {
    let gems = Gems::read(tree);
    let sqlite = Database::read(tree, &gems).filter(Database::is_sqlite);
    let library = uploads::library(&gems).map(str::to_owned);
    DataFiles {
        uses_sqlite: sqlite.is_some(),
        sqlite_files: sqlite.iter().flat_map(Database::sqlite_files).collect(),
        upload_dirs: uploads::active_storage(tree)
            .into_iter()
            .chain(library)
            .collect(),
    }
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    let file = tree
        .first(&["Gemfile", "config.ru"])
        .or_else(|| tree.first(&MAINS))?;
    let procfile = tree.text("Procfile").unwrap_or_default();
    let is_started = BUNDLED_PROGRAMS
        .split('|')
        .chain(["bundle"])
        .any(|program| mentions(&procfile, program));
    // Projects in other languages have a Gemfile for their tools, such as CocoaPods or Sass.
    let has_program = tree.first(&MAINS).is_some() || is_jekyll(tree);
    let is_alone =
        !tree.has("package.json") && !tree.has("start.sh") && site::marker_file(tree).is_none();
    let is_ruby = tree.has("config.ru")
        || is_started
        || (procfile.is_empty() && (is_alone || (has_program && !node::has_server(tree))));
    is_ruby.then(|| file.to_owned())
}

/// Returns whether a path from a setting can be a mount point in the application's directory.
fn is_inside(path: &str) -> bool {
    is_plain_path(path) && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

fn is_rails(tree: &SourceTree<'_>, gems: &Gems) -> bool {
    tree.has("config/application.rb") && gems.first(&["rails", "railties"]).is_some()
}

fn is_jekyll(tree: &SourceTree<'_>) -> bool {
    tree.has("_config.yml")
        && Gems::read(tree)
            .first(&["jekyll", "github-pages"])
            .is_some()
}

/// Returns the requested version and its source. Bundler refuses to run on any version but the one in the Gemfile, so that
/// one includes its patch level.
fn version(tree: &SourceTree<'_>) -> (Option<String>, &'static str) {
    let gemfile = tree.text("Gemfile").unwrap_or_default();
    let line = RUBY
        .captures(&gemfile)
        .map(|found| found[1].split("engine").next().unwrap_or("").to_owned())
        .unwrap_or_default();
    let requirements: Vec<String> = REQUIREMENT
        .captures_iter(&line)
        .map(|found| found[1].replace("~>", "~="))
        .collect();
    if let [exact] = requirements.as_slice()
        && let Some(version) = versions::pin(exact, 3)
    {
        return (Some(version), "Gemfile");
    }
    if let Some((text, file)) = versions::from_files(tree, &[".ruby-version"], &["ruby"]) {
        return (
            versions::pin(
                text.trim_start_matches("ruby-"),
                if line.contains(file) { 3 } else { 2 },
            ),
            file,
        );
    }
    match versions::range(&requirements.join(", ")) {
        Some(range) => (Some(range), "Gemfile"),
        None => (None, "no version is specified"),
    }
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let gems = Gems::read(tree);
    let is_site = is_jekyll(tree) && !tree.has("config.ru") && draft.procfile.is_none();
    let (version, because) = version(tree);
    // Native extensions are tied to one minor version.
    draft.tool(
        "ruby",
        version,
        because,
        if is_site { AtRun::No } else { AtRun::SameMinor },
    );
    let is_rails = is_rails(tree, &gems);
    let database = Database::read(tree, &gems).filter(|_| is_rails);
    // Some Gemfiles read this file to choose their driver, so it is written first.
    if let Some(database) = database.as_ref().filter(|_| !has_database_file(tree)) {
        let because = format!("{} is not committed", database::FILE);
        let command = database.write_command();
        draft.step("database.yml", &because, &["sh", "-c", &command]);
    }
    let exec = if tree.has("Gemfile") {
        "bundle exec "
    } else {
        ""
    };
    if tree.has("Gemfile") {
        draft.tool(
            "bundle",
            None,
            "Gemfile",
            if is_site { AtRun::No } else { AtRun::Any },
        );
        install(tree, draft);
        draft.rewrite_procfile(BUNDLED_PROGRAMS, "bundle exec ${0}");
    }
    draft.run_env(&[("APP_ENV", "production"), ("RACK_ENV", "production")]);
    if gems.has("bootsnap") {
        // Each start has a new directory, so the cache would be written every time and never read.
        draft.run_env(&[("DISABLE_BOOTSNAP_COMPILE_CACHE", "1")]);
    }
    if is_rails {
        rails(tree, &gems, database.as_ref(), draft)?;
    } else {
        node::plan_asset_build(tree, draft)?;
        if is_site {
            jekyll(draft);
        } else if tree.has("config.ru") {
            rack(&gems, exec, draft);
        } else {
            program(tree, exec, draft);
        }
    }
    if gems.has("execjs") && !gems.has("mini_racer") && !is_site {
        match draft
            .build
            .tools
            .iter_mut()
            .find(|tool| tool.name == "node")
        {
            Some(node) => node.at_run = AtRun::Any,
            None => draft.tool(
                "node",
                None,
                "the execjs gem needs a JavaScript runtime",
                AtRun::Any,
            ),
        }
    }
    Ok(())
}

/// Installs the gems into the source. The settings go to `.bundle/config`, where `bundle exec` finds them at runtime.
fn install(tree: &SourceTree<'_>, draft: &mut Draft) {
    let lock = tree.text("Gemfile.lock");
    let because = if lock.is_some() {
        "Gemfile.lock"
    } else {
        "Gemfile"
    };
    let platforms = lock
        .as_deref()
        .and_then(|text| text.split_once("\nPLATFORMS\n")?.1.split("\n\n").next());
    // Bundler must be able to add Linux to a lock file that was written on another system.
    let is_frozen = platforms.is_some_and(|list| {
        list.lines()
            .any(|name| name.trim() == "ruby" || name.contains("linux"))
    });
    // A Gemfile without any source can only use the node's gems, which an install path would hide.
    let gemfile = tree.text("Gemfile").unwrap_or_default();
    if ["source", "git"].iter().any(|word| gemfile.contains(word)) || tree.has_dir("vendor/cache") {
        draft.step(
            "install",
            because,
            &["bundle", "config", "set", "--local", "path", GEMS_DIR],
        );
    }
    draft.step(
        "install",
        because,
        &[
            "bundle",
            "config",
            "set",
            "--local",
            "without",
            "development:test",
        ],
    );
    let mut fills = None;
    if is_frozen {
        draft.step(
            "install",
            because,
            &["bundle", "config", "set", "--local", "frozen", "true"],
        );
        draft.keyed_cache(
            "gems",
            GEMS_DIR,
            vec!["Gemfile".into(), "Gemfile.lock".into()],
        );
        fills = Some("gems");
    } else if lock.is_some() {
        draft
            .notes
            .push("Gemfile.lock has no Linux platform, so gems are not cached: run `bundle lock --add-platform x86_64-linux`".into());
    } else {
        draft.notes.push("no lock file found, so dependency versions may change between builds: run `bundle lock` and commit it".into());
    }
    draft.cached_step(fills, "install", because, &["bundle", "install"]);
}

/// Returns whether the uploaded source certainly has `config/database.yml`.
fn has_database_file(tree: &SourceTree<'_>) -> bool {
    let ignored = tree.peek(".gitignore").unwrap_or_default();
    let ignores_it = |line: &str| !line.starts_with('#') && line.ends_with("database.yml");
    tree.has(database::FILE) && !ignored.lines().any(ignores_it)
}

fn rails(
    tree: &SourceTree<'_>,
    gems: &Gems,
    database: Option<&Database>,
    draft: &mut Draft,
) -> Result<(), DetectError> {
    draft.title = "Ruby with Rails".into();
    draft.memory = Some(RAILS_MEMORY);
    draft.run_env(&[
        ("RAILS_ENV", "production"),
        ("RAILS_LOG_TO_STDOUT", "1"),
        ("RAILS_SERVE_STATIC_FILES", "1"),
    ]);
    draft.build_env(&[("RAILS_ENV", "production")]);
    let is_api = API_ONLY.is_match(&tree.peek("config/application.rb").unwrap_or_default());
    match gems
        .first(&[
            "propshaft",
            "sprockets-rails",
            "shakapacker",
            "webpacker",
            "vite_rails",
        ])
        .filter(|_| !is_api)
    {
        Some(pipeline) => {
            node::plan_asset_dependencies(tree, draft)?;
            // Rails does not boot without a key and its database's settings, but compiling assets uses neither.
            let placeholders = database.map(Database::placeholders).unwrap_or_default();
            let mut argv = vec!["env", "SECRET_KEY_BASE=unused", "SECRET_KEY_BASE_DUMMY=1"];
            argv.extend(placeholders.iter().map(String::as_str));
            argv.extend(["bundle", "exec", "rake", "assets:precompile"]);
            draft.step("assets", &format!("the {pipeline} gem"), &argv);
            draft.cache("assets", "./tmp/cache");
            draft.build.exclude.push("tmp/cache".into());
        }
        None => node::plan_asset_build(tree, draft)?,
    }
    draft.step(
        "directories",
        "Puma writes its pid file there",
        &["mkdir", "-p", "tmp/pids", "log"],
    );
    draft.set_web_start(
        "bundle exec rails server --binding 0.0.0.0 --port $PORT",
        "config/application.rb",
    );
    // Without a worker of their own, Solid Queue's jobs run only if Puma starts them.
    let puma = tree.peek("config/puma.rb").unwrap_or_default();
    if gems.has("solid_queue")
        && puma.contains("SOLID_QUEUE_IN_PUMA")
        && draft.commands().len() == 1
    {
        draft.run_env(&[("SOLID_QUEUE_IN_PUMA", "true")]);
    }
    Ok(())
}

fn rack(gems: &Gems, exec: &str, draft: &mut Draft) {
    draft.title = format!(
        "Ruby with {}",
        if gems.has("sinatra") {
            "Sinatra"
        } else {
            "Rack"
        }
    );
    draft.memory = Some(FRAMEWORK_MEMORY);
    let server = gems.first(&["puma", "unicorn", "thin", "falcon", "webrick"]);
    let run = match server {
        Some("puma") => "puma --bind tcp://0.0.0.0:$PORT",
        Some("unicorn") => "unicorn --listen 0.0.0.0:$PORT",
        Some("thin") => "thin start --address 0.0.0.0 --port $PORT",
        Some("falcon") => "falcon serve --bind http://0.0.0.0:$PORT",
        Some(_) => "rackup --host 0.0.0.0 --port $PORT",
        None => {
            let hint = "add a Gemfile with Puma: `bundle add puma`";
            draft.no_start = Some(DetectError::new(
                "config.ru defines a Rack application, but the gems include no web server",
                hint,
            ));
            return;
        }
    };
    draft.set_web_start(
        format!("{exec}{run}"),
        format!("config.ru; the gems include {}", server.unwrap_or_default()),
    );
}

fn jekyll(draft: &mut Draft) {
    draft.title = "a site built with Jekyll".into();
    draft.env.clear();
    draft.build_env(&[("JEKYLL_ENV", "production")]);
    draft.step(
        "build",
        "_config.yml",
        &[
            "bundle",
            "exec",
            "jekyll",
            "build",
            "--destination",
            "_site",
        ],
    );
    draft.build.exclude.push(GEMS_DIR.into());
    draft.set_web_start(
        "optimus serve _site",
        "Jekyll builds a static site into _site/",
    );
}

fn program(tree: &SourceTree<'_>, exec: &str, draft: &mut Draft) {
    let Some(file) = tree.first(&MAINS) else {
        draft.no_start = Some(DetectError::new(
            "detected a Ruby project, but found no config.ru, app.rb or main.rb",
            START_HINT,
        ));
        return;
    };
    let source = tree.peek(file).unwrap_or_default();
    if source.replace('"', "'").contains("require 'sinatra'") {
        draft.title = "Ruby with Sinatra".into();
        draft.set_web_start(
            format!("{exec}ruby {file} -o 0.0.0.0 -p $PORT"),
            format!("{file} requires sinatra"),
        );
    } else {
        let (port, because) = port_of(file, &source);
        draft.set_start(format!("{exec}ruby {file}"), file, port, because);
    }
}
