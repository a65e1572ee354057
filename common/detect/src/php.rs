//! Detects PHP projects: Laravel, Symfony, and any application with an `index.php`.
//!
//! They run on PHP-FPM, behind `optimus serve`.

use optimus_common::spec::build::toolchains::PHP_EXTENSIONS_VARIABLE;

use serde_json::Value;

use super::php_server::{command as serve, replace_development_server};
use super::tree::{MANIFEST_MAX, SourceTree};
use super::wordpress::is_wordpress;
use super::{AtRun, DetectError, Draft, FRAMEWORK_MEMORY, START_HINT, node, versions};

/// Entry points, in the order in which frameworks prefer them.
const INDEXES: [&str; 6] = [
    "public/index.php",
    "web/index.php",
    "public_html/index.php",
    "www/index.php",
    "webroot/index.php",
    "index.php",
];
/// Matches the launchers of Heroku's PHP buildpack and their options, which exist only there.
const HEROKU_SERVER: &str = r"(?:\S*/)?heroku-php-(?:apache2|nginx)(?: -[CcFilp] \S+| -v)*";
const DOCTRINE_MIGRATE: &str =
    "php bin/console doctrine:migrations:migrate --no-interaction --allow-no-migration";

/// Whether `composer.json` requires a package.
pub(super) fn requires(tree: &SourceTree<'_>, package: &str) -> bool {
    let text = tree.text_up_to("composer.json", MANIFEST_MAX);
    let composer: Value = serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default();
    composer["require"].get(package).is_some()
}

pub(super) fn is_laravel(tree: &SourceTree<'_>) -> bool {
    let Some(artisan) = tree.text_up_to("artisan", MANIFEST_MAX) else {
        return false;
    };
    // The script's own imports show a dependency that another package, such as a CMS, brings along.
    requires(tree, "laravel/framework")
        || artisan.contains("Illuminate")
        || artisan.contains("LARAVEL_START")
}

pub(super) fn is_symfony(tree: &SourceTree<'_>) -> bool {
    requires(tree, "symfony/framework-bundle")
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    if tree.has("composer.json") && is_laravel(tree) {
        return Some("composer.json".into());
    }
    let procfile = tree.text("Procfile").unwrap_or_default();
    let index = tree.first(&INDEXES);
    let file = tree.first(&["composer.json"]).or(index)?;
    // A JavaScript library may have a composer.json only to be listed on Packagist.
    let has_program = index.is_some()
        || (!tree.has("package.json") && !tree.has("index.html") && !tree.has("start.sh"));
    (procfile.contains("php") || (procfile.is_empty() && has_program && !node::has_server(tree)))
        .then(|| file.to_owned())
}

fn version(tree: &SourceTree<'_>, composer: &Value) -> (Option<String>, &'static str) {
    if let Some((text, file)) = versions::from_files(tree, &[".php-version"], &["php"]) {
        return (versions::pin(&text, 2), file);
    }
    match composer.pointer("/require/php").and_then(Value::as_str) {
        // Composer separates alternatives with one bar or two, and its tilde lets the last component grow.
        Some(text) => (
            versions::range(
                &text
                    .replace("||", "|")
                    .replace('|', "||")
                    .replace('~', "~="),
            ),
            "composer.json",
        ),
        None => (None, "no version is specified"),
    }
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let composer: Value = match tree.text("composer.json") {
        Some(text) => serde_json::from_str(&text).map_err(|error| {
            DetectError::new(
                format!("composer.json is not valid JSON: {error}"),
                "fix the file; run `composer validate` for details",
            )
        })?,
        None => Value::Null,
    };
    let (version, because) = version(tree, &composer);
    draft.tool("php", version, because, AtRun::SameMinor);
    if is_symfony(tree) {
        // Composer's scripts boot the application, whose development bundles are not installed.
        draft.title = "PHP with Symfony".into();
        draft.memory = Some(FRAMEWORK_MEMORY);
        draft.build_env(&[("APP_ENV", "prod")]);
        draft.run_env(&[("APP_ENV", "prod")]);
        // Replicas reuse the cache that this script compiles. An uploaded one could be stale, and Symfony would trust it.
        if composer
            .pointer("/scripts/auto-scripts/cache:clear")
            .is_none()
        {
            draft.build.exclude.push("var/cache".into());
        }
        if requires(tree, "doctrine/doctrine-migrations-bundle") {
            migrate(
                tree,
                draft,
                DOCTRINE_MIGRATE,
                &["migrations", "src/Migrations"],
            );
        }
    }
    if !composer.is_null() {
        install(tree, draft);
        let extensions = super::php_extensions::required(tree, &composer).join(",");
        if !extensions.is_empty() {
            draft.build_env(&[(PHP_EXTENSIONS_VARIABLE, &extensions)]);
        }
    }
    node::plan_asset_build(tree, draft)?;
    let root = tree
        .first(&INDEXES)
        .map(|index| (index.strip_suffix("/index.php").unwrap_or("."), index));
    if is_laravel(tree) {
        laravel(tree, draft);
    } else if let Some((dir, index)) = root {
        let needs = if is_wordpress(tree) {
            " --extension mysqli"
        } else {
            ""
        };
        draft.set_web_start(serve(dir) + needs, index);
    } else {
        draft.no_start = Some(DetectError::new(
            "detected a PHP project, but found no index.php at the root or in public/",
            START_HINT,
        ));
    }
    if is_wordpress(tree) {
        wordpress(tree, draft);
    }
    draft.rewrite_procfile(&format!(r"{HEROKU_SERVER} ([\w./]\S*)"), &serve("${1}"));
    draft.rewrite_procfile(HEROKU_SERVER, &serve("."));
    let mut processes = draft
        .procfile
        .iter_mut()
        .flat_map(|file| &mut file.processes);
    if let Some((_, command)) = processes.find(|(name, _)| name == "web")
        && let Some(replaced) = replace_development_server(command)
    {
        *command = replaced;
    }
    Ok(())
}

/// Installs the dependencies. The step always runs, because it also indexes the project's classes and runs its scripts.
fn install(tree: &SourceTree<'_>, draft: &mut Draft) {
    let because = tree.first(&["composer.lock"]).unwrap_or("composer.json");
    draft.tool("composer", None, because, AtRun::No);
    draft.step(
        "install",
        because,
        &[
            "composer",
            "install",
            "--no-dev",
            "--no-interaction",
            "--no-progress",
            "--optimize-autoloader",
        ],
    );
    draft.cache("packages of composer", ".cache/composer");
    draft.build.path.push("vendor/bin".into());
    if because == "composer.json" {
        draft
            .notes
            .push("no lock file found, so dependency versions may change between builds: run `composer update` and commit it".into());
    }
}

fn wordpress(tree: &SourceTree<'_>, draft: &mut Draft) {
    draft.title = "PHP with WordPress".into();
    if !tree.has("wp-config.php") {
        draft.notes.push(
            "the wp-config.php that the installer writes is lost at each restart: copy wp-config-sample.php, and read the database's \
             settings in it with getenv('WORDPRESS_DB_HOST') and so on"
                .into(),
        );
    }
}

fn laravel(tree: &SourceTree<'_>, draft: &mut Draft) {
    draft.title = "PHP with Laravel".into();
    draft.memory = Some(FRAMEWORK_MEMORY);
    draft.run_env(&[
        ("APP_DEBUG", "false"),
        ("APP_ENV", "production"),
        ("LOG_CHANNEL", "stderr"),
    ]);
    let dirs = [
        "mkdir",
        "-p",
        "storage/framework/cache",
        "storage/framework/sessions",
        "storage/framework/views",
        "storage/logs",
    ];
    draft.step("directories", "Laravel writes there", &dirs);
    draft.set_web_start(serve("public"), "artisan");
    migrate(
        tree,
        draft,
        "php artisan migrate --force",
        &["database/migrations"],
    );
}

/// Makes `command` the release command if one of the `dirs` exists, unless the Procfile migrates.
fn migrate(tree: &SourceTree<'_>, draft: &mut Draft, command: &str, dirs: &[&str]) {
    let is_migrated = draft.commands().iter().any(|line| line.contains("migrate"));
    if let Some(dir) = dirs.iter().find(|dir| tree.has_dir(dir) && !is_migrated) {
        draft.release = Some((command.to_owned(), (*dir).to_owned()));
    }
}
