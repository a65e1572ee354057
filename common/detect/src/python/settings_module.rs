//! Chooses the settings module with which a Django project runs in production. `manage.py` often names the one for
//! development, which has `DEBUG` on and a public secret key.

use std::sync::LazyLock;

use regex::Regex;

use super::needs::key_variable;
use super::settings::read_module;
use super::{pattern, read_source};
use crate::tree::SourceTree;

pub(super) const VARIABLE: &str = "DJANGO_SETTINGS_MODULE";
const DEPLOYMENT_FILES: [&str; 5] = [
    "app.json",
    "fly.toml",
    "render.yaml",
    "Dockerfile",
    ".env.example",
];
const DEVELOPMENT: [&str; 8] = [
    "ci",
    "tests",
    "dev",
    "develop",
    "development",
    "local",
    "test",
    "testing",
];
const PRODUCTION: [&str; 2] = ["production", "prod"];
/// Maximum number of words between the variable and its value, which `app.json` may fill with a description.
const WORDS_MAX: usize = 40;
const PACKAGES_MAX: usize = 50;

static DEFAULT: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"DJANGO_SETTINGS_MODULE["']\s*(?:,|\]\s*=)\s*["']([\w.]+)["']"#));

pub(super) struct SettingsModule {
    /// The module's name. It is empty if the source does not show one.
    pub name: String,
    /// Whether `manage.py` names this module.
    pub is_default: bool,
}

impl SettingsModule {
    /// Chooses among the modules in `dir`, whose `manage.py` has the text `script`.
    pub fn choose(tree: &SourceTree<'_>, dir: &str, script: &str) -> SettingsModule {
        let default = named_in(script);
        let is_deployable = |module: &String| {
            !is_for_development(module) && module_file(tree, dir, module).is_some()
        };
        let served = || {
            let package = server_package(tree, dir)?;
            let read = |name: &&str| read_source(tree, &format!("{dir}{package}/{name}"));
            named_in(&["wsgi.py", "asgi.py"].iter().find_map(read)?)
        };
        let name = declared(tree, dir)
            .filter(is_deployable)
            .or_else(|| served().filter(is_deployable))
            .or_else(|| production_sibling(tree, dir, default.as_deref()?))
            .or_else(|| default.clone())
            .or_else(|| by_convention(tree, dir));
        SettingsModule {
            is_default: name.is_some() && name == default,
            name: name.unwrap_or_default(),
        }
    }
}

/// Returns the file of a module below `dir`, which is empty or ends in a slash.
pub(super) fn module_file(tree: &SourceTree<'_>, dir: &str, module: &str) -> Option<String> {
    if module.split('.').any(str::is_empty) {
        return None;
    }
    let path = format!("{dir}{}", module.replace('.', "/"));
    let files = [format!("{path}.py"), format!("{path}/__init__.py")];
    files.into_iter().find(|file| tree.has(file))
}

/// Returns the package in `dir` that has the project's `wsgi.py` or `asgi.py`.
pub(super) fn server_package(tree: &SourceTree<'_>, dir: &str) -> Option<String> {
    let packages = tree.dirs(dir.trim_end_matches('/')).into_iter();
    packages.take(PACKAGES_MAX).find(|package| {
        let has = |name: &str| tree.has(&format!("{dir}{package}/{name}"));
        has("wsgi.py") || has("asgi.py")
    })
}

fn named_in(source: &str) -> Option<String> {
    Some(DEFAULT.captures(source)?[1].to_owned())
}

fn is_for_development(module: &str) -> bool {
    let mut words = module.split(['.', '_']).skip(1);
    words.any(|word| DEVELOPMENT.contains(&word))
}

/// Returns the module that a deployment file sets.
fn declared(tree: &SourceTree<'_>, dir: &str) -> Option<String> {
    DEPLOYMENT_FILES.iter().find_map(|file| {
        let text = read_source(tree, file)?.replace("\\\n", " ");
        // A `RUN` instruction sets the variable only for itself.
        let applies = |line: &&str| !line.starts_with('#') && !line.starts_with("RUN");
        let text = Vec::from_iter(text.lines().map(str::trim).filter(applies)).join("\n");
        let (_, rest) = text.rsplit_once(VARIABLE)?;
        let words = rest.split(|c: char| !c.is_alphanumeric() && !"._".contains(c));
        (words.filter(|word| !word.is_empty()).take(WORDS_MAX))
            .find(|word| word.contains('.') && module_file(tree, dir, word).is_some())
            .map(str::to_owned)
    })
}

/// Returns the production module beside a development one, if it takes its secret key from the environment. Otherwise it
/// is an unfinished template, or depends on files that only its own hosts have.
fn production_sibling(tree: &SourceTree<'_>, dir: &str, default: &str) -> Option<String> {
    let (package, _) = default
        .rsplit_once('.')
        .filter(|_| is_for_development(default))?;
    let mut modules = PRODUCTION.iter().map(|name| format!("{package}.{name}"));
    let reads_key = |(_, text): &(String, String)| key_variable(text).is_some();
    if let Some(module) = modules.find(|name| read_module(tree, dir, name).iter().any(reads_key)) {
        return Some(module);
    }
    // A module may be named after its platform. It must not be a part of the development settings, nor extend them.
    let development = read_module(tree, dir, default);
    let default_file = &development.first()?.0;
    let is_for_production = |module: &String| {
        let files = read_module(tree, dir, module);
        let is_own = |file: &String| development.iter().all(|(known, _)| known != file);
        files
            .first()
            .is_some_and(|own| is_own(&own.0) && reads_key(own))
            && files.iter().all(|(file, _)| file != default_file)
    };
    let names = tree.files(&format!("{dir}{}", package.replace('.', "/")));
    let stems = names.iter().filter_map(|name| name.strip_suffix(".py"));
    let mut modules = (stems.take(PACKAGES_MAX))
        .map(|stem| format!("{package}.{stem}"))
        .filter(|module| !is_for_development(module) && is_for_production(module));
    let only = modules.next()?;
    modules.next().is_none().then_some(only)
}

/// Returns the usual module beside `wsgi.py`, for a project that names none.
fn by_convention(tree: &SourceTree<'_>, dir: &str) -> Option<String> {
    let package = server_package(tree, dir)?;
    let names = [".production", ".prod", ".base", ""];
    let mut modules = names.iter().map(|name| format!("{package}.settings{name}"));
    modules.find(|module| module_file(tree, dir, module).is_some())
}
