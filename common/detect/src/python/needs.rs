//! Finds the variables that Django's settings and pydantic's settings classes read, whatever their names are.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use optimus_common::spec::database::Engine;
use regex::Regex;

use super::settings::first_expression;
use super::settings_module::VARIABLE as SETTINGS_VARIABLE;
use super::{Dependencies, Settings, migrations, pattern, read_source};
use crate::Detected;
use crate::needs::{DatabaseNeed, KEY_LENGTH, Needs};
use crate::tree::SourceTree;

const POSTGRES_DRIVERS: [&str; 6] = [
    "psycopg",
    "psycopg-binary",
    "psycopg2",
    "psycopg2-binary",
    "asyncpg",
    "pg8000",
];
const MARIADB_DRIVERS: [&str; 4] = ["mysqlclient", "pymysql", "aiomysql", "asyncmy"];
/// The libraries whose `env("NAME")` or `config("NAME")` fails without a default.
const STRICT_LIBRARIES: [&str; 3] = ["django-environ", "environs", "python-decouple"];
const PACKAGES_MAX: usize = 20;

/// Matches a lookup of a variable, up to the character after its name.
static LOOKUP: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r#"(?<reader>\benviron\[|\b(?:environ\.get|getenv|\w*env\w*(?:\.\w+)?|config)\()\s*["'](?<name>[A-Z][A-Z0-9_]*)["']\s*(?<end>[,)\]])"#,
    )
});
static HOSTS_NAME: LazyLock<Regex> = LazyLock::new(|| pattern(r#"["']([A-Z_]*HOSTS)["']"#));
/// Matches settings that use the database's URL whenever it is set, whatever other variables select.
static PREFERS_URL: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#"(?m)^[ \t]*if (?:[a-z_.]+\()?["']?DATABASE_URL["']?(?:\)| in os\.environ)?:"#)
});
/// Matches a setting for the directory of uploads whose value, or default, is a plain relative path.
static UPLOAD_DIR: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r#"(?im)^[ \t]*(?:app\.config\[["'])?(?:media|uploads?)_(?:root|folder|dir|path)\b[^=\n]*=\s*(?:Path\()?["'](?:\./)?([a-z_][a-z0-9_/-]*?)/?["']\)?[ \t]*(?:#.*)?$"#,
    )
});
static DATABASE_KEY: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"["'](ENGINE|NAME|USER|PASSWORD|HOST|PORT)["']\s*:"#));
static SETTINGS_CLASS: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^class \w+\((?:\w+\.)?BaseSettings\):.*\n((?:[ \t].*\n|\n)*)"));
static FIELD: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^    (?<name>[A-Za-z]\w*): (?<rest>.+)"));
static PREFIX: LazyLock<Regex> = LazyLock::new(|| pattern(r#"env_prefix\s*=\s*["'](\w*)["']"#));
static URL_FIELD: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^(?:SQLALCHEMY_)?(?:DATABASE|DB|POSTGRES|PG)_(?:URL|URI|DSN)$"));
/// Matches a URL scheme that selects one of SQLAlchemy's drivers.
static DRIVER_SCHEME: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"((?:postgresql|mysql)\+\w+)://"));

/// A field of a pydantic settings class.
struct Field {
    /// The name in uppercase, without the class's prefix.
    name: String,
    variable: String,
    /// The type and the default.
    declaration: String,
}

/// Records what a Python project reads from its environment. It may be built from a Dockerfile.
pub(crate) fn add_needs(tree: &SourceTree<'_>, found: &mut Detected) {
    if !matches!(found.build.language.as_deref(), Some("python" | "docker")) {
        return;
    }
    let deps = Dependencies::of(tree);
    let settings = Settings::read(tree);
    match &settings {
        Some(settings) => django(tree, settings, &deps, found),
        None => pydantic(tree, &deps, &mut found.needs),
    }
    migrations::add(tree, settings.as_ref(), &deps, found);
}

/// Returns the directories in which the settings of a Flask or FastAPI application keep uploads.
pub(crate) fn upload_dirs(tree: &SourceTree<'_>) -> Vec<String> {
    if Dependencies::of(tree)
        .first(&["flask", "fastapi"])
        .is_none()
    {
        return vec![];
    }
    let mains = ["app.py", "main.py"].map(str::to_owned);
    let files = settings_files(tree).into_iter().chain(mains);
    let texts = files.filter_map(|file| read_source(tree, &file));
    let dir = |text: String| Some(UPLOAD_DIR.captures(&text)?[1].to_owned());
    texts.filter_map(dir).collect()
}

/// Returns the variable from which Django's settings take the secret key.
pub(super) fn key_variable(text: &str) -> Option<String> {
    let mut expressions = assigned(text, "SECRET_KEY").into_iter();
    expressions.find_map(|expression| Some(LOOKUP.captures(expression)?["name"].to_owned()))
}

/// Returns `NAME=VALUE` for the secret key and the database's variables. A build does not get them, but must load the
/// settings.
pub(super) fn placeholders(settings: &Settings, deps: &Dependencies) -> Vec<String> {
    let mut names = required_variables(settings, deps);
    names.retain(|name| database_part(name).is_some());
    names.extend(key_variable(&settings.text()));
    let value = |name: &str| {
        if name.ends_with("PORT") {
            "0"
        } else {
            "unused"
        }
    };
    let assign = |name: &String| format!("{name}={}", value(name));
    names.iter().map(assign).collect()
}

fn django(tree: &SourceTree<'_>, settings: &Settings, deps: &Dependencies, found: &mut Detected) {
    if settings.module.is_empty() {
        let because = format!("{} names no settings module", settings.manage);
        return found.needs.require(SETTINGS_VARIABLE, because);
    }
    if settings.needs_variable {
        set_default(found, SETTINGS_VARIABLE, &settings.module);
    }
    let reads = |variable: &str| format!("{} reads {variable}", settings.module);
    let text = settings.text();
    if let Some(variable) = key_variable(&text) {
        (found.needs).secret_key(&variable, KEY_LENGTH, reads(&variable));
    }
    // The ingress forwards only the service's own host names.
    if let Some(variable) = hosts_variable(&text) {
        set_default(found, &variable, "*");
    }
    if let Some(database) = django_database(settings, deps) {
        found.needs.database(database);
    } else if let Some(engine) = engine_of(deps).filter(|_| PREFERS_URL.is_match(&text)) {
        let need = DatabaseNeed::url(engine, "DATABASE_URL", reads("DATABASE_URL"));
        found.needs.database(need);
    }
    let env_file = read_source(tree, ".env").unwrap_or_default();
    for variable in required_variables(settings, deps) {
        if !found.has_default(&variable) && !env_file.contains(&format!("{variable}=")) {
            found.needs.require(&variable, reads(&variable));
        }
    }
}

fn set_default(found: &mut Detected, name: &str, value: &str) {
    for process in &mut found.processes {
        process.settings.set_default(name, value);
    }
}

/// Returns the expressions that the settings assign to `setting`.
fn assigned<'t>(text: &'t str, setting: &str) -> Vec<&'t str> {
    let assignment = pattern(&format!(r"(?m)^[ \t]*{setting}(?:: [^=\n]+)?\s*="));
    let ends = assignment.find_iter(text).map(|found| found.end());
    ends.map(|end| first_expression(&text[end..])).collect()
}

/// Returns the variable that `ALLOWED_HOSTS` splits into a list, possibly in a function of the project's own.
fn hosts_variable(text: &str) -> Option<String> {
    let splits = |code: &&str| {
        [".split(", "list(", "Csv("]
            .iter()
            .any(|call| code.contains(call))
    };
    let mut lists = assigned(text, "ALLOWED_HOSTS").into_iter().filter(splits);
    lists.find_map(|expression| Some(HOSTS_NAME.captures(expression)?[1].to_owned()))
}

/// Returns the variables without which loading the settings fails.
fn required_variables(settings: &Settings, deps: &Dependencies) -> BTreeSet<String> {
    let text = settings.text();
    let is_strict = deps.first(&STRICT_LIBRARIES).is_some();
    let mut names = BTreeSet::new();
    for line in settings.unconditional_lines() {
        let code = line.split(" #").next().unwrap_or_default();
        for lookup in LOOKUP
            .captures_iter(code)
            .filter(|_| !code.contains(" if "))
        {
            let (reader, name) = (&lookup["reader"], &lookup["name"]);
            let is_library = reader == "config(" || reader == "env(" || reader.starts_with("env.");
            let fails = reader == "environ[" || (is_strict && is_library && &lookup["end"] == ")");
            // The settings may assign the variable, or declare a default as in `Env(DEBUG=(bool, False))`.
            let default =
                format!(r#"setdefault\(["']{name}["']|["']{name}["']\]\s*=[^=]|\b{name}=\("#);
            if fails && !pattern(&default).is_match(&text) {
                names.insert(name.to_owned());
            }
        }
    }
    names
}

/// Returns the database whose address `DATABASES` always takes from variables.
fn django_database(settings: &Settings, deps: &Dependencies) -> Option<DatabaseNeed> {
    let code = settings.unconditional_lines().join("\n");
    let start = pattern(r"(?m)^DATABASES\s*=").find(&code)?.end();
    let databases = first_expression(&code[start..]);
    let engine = match databases.contains("backends.mysql") {
        true => deps.first(&MARIADB_DRIVERS).map(|_| Engine::Mariadb)?,
        false => engine_of(deps)?,
    };
    let because = |variable: &str| format!("{} reads {variable}", settings.module);
    let mut env: Vec<(String, String)> = Vec::new();
    let mut keys = BTreeSet::new();
    for key in DATABASE_KEY.captures_iter(databases) {
        let expression = first_expression(&databases[key.get(0)?.end()..]);
        // A repeated key belongs to a second database.
        let is_first = keys.insert(key[1].to_owned());
        let Some(lookup) = LOOKUP.captures(expression).filter(|_| is_first) else {
            continue;
        };
        let value = match &key[1] {
            "ENGINE" => backend(engine, expression),
            part => format!("<{}>", part.to_lowercase()),
        };
        env.push((lookup["name"].to_owned(), value));
    }
    if keys.is_empty() {
        let variable = LOOKUP.captures(databases)?["name"].to_owned();
        let is_url = variable.ends_with("_URL") || variable.ends_with("_URI");
        return is_url.then(|| DatabaseNeed::url(engine, &variable, because(&variable)));
    }
    let variable_of = |part: &str| env.iter().find(|(_, value)| value == part);
    let parts = ["<name>", "<user>", "<password>"];
    let is_complete = parts.iter().all(|part| variable_of(part).is_some());
    let because = because(&variable_of("<host>").filter(|_| is_complete)?.0);
    Some(DatabaseNeed {
        env,
        ..DatabaseNeed::new(engine, &[], because)
    })
}

/// Returns the value of the variable that selects Django's backend. The `expression` may supply the package.
fn backend(engine: Engine, expression: &str) -> String {
    let name = match engine {
        Engine::Mariadb => "mysql",
        _ => "postgresql",
    };
    let prefixes = ["backends.{", "backends.%", "backends.\"", "backends.'"];
    match prefixes.iter().any(|prefix| expression.contains(prefix)) {
        true => name.to_owned(),
        false => format!("django.db.backends.{name}"),
    }
}

fn engine_of(deps: &Dependencies) -> Option<Engine> {
    let postgres = deps.first(&POSTGRES_DRIVERS).map(|_| Engine::Postgres);
    postgres.or_else(|| deps.first(&MARIADB_DRIVERS).map(|_| Engine::Mariadb))
}

/// Returns the part of a database's address that a name such as `POSTGRES_SERVER` stands for.
fn database_part(name: &str) -> Option<&'static str> {
    let (prefix, part) = name.rsplit_once('_')?;
    let prefix = prefix.rsplit('_').next()?;
    if !["DB", "DATABASE", "POSTGRES", "PG", "MYSQL", "SQL"].contains(&prefix) {
        return None;
    }
    match part {
        "HOST" | "HOSTNAME" | "SERVER" => Some("<host>"),
        "PORT" => Some("<port>"),
        "NAME" | "DB" | "DATABASE" => Some("<name>"),
        "USER" | "USERNAME" => Some("<user>"),
        "PASSWORD" | "PASS" => Some("<password>"),
        _ => None,
    }
}

fn pydantic(tree: &SourceTree<'_>, deps: &Dependencies, needs: &mut Needs) {
    if deps
        .first(&["pydantic-settings", "pydantic", "fastapi"])
        .is_none()
    {
        return;
    }
    let Some((file, fields)) = settings_fields(tree) else {
        return;
    };
    let reads = |field: &Field| format!("{file} reads {}", field.variable);
    if let Some(engine) = engine_of(deps) {
        let part = |field: &Field| {
            Some((
                field.variable.clone(),
                database_part(&field.name)?.to_owned(),
            ))
        };
        let parts: Vec<(String, String)> = fields.iter().filter_map(part).collect();
        let host = (fields.iter()).find(|field| database_part(&field.name) == Some("<host>"));
        let url = fields.iter().find(|field| URL_FIELD.is_match(&field.name));
        if let Some(host) = host {
            needs.database(DatabaseNeed {
                env: parts,
                ..DatabaseNeed::new(engine, &[], reads(host))
            });
        }
        if let Some(url) = url {
            let value = url_value(tree, url, deps);
            needs.database(DatabaseNeed::new(
                engine,
                &[(url.variable.as_str(), value.as_str())],
                reads(url),
            ));
        }
    }
    let env_file = read_source(tree, ".env").unwrap_or_default().to_uppercase();
    for field in &fields {
        let is_required = !field.declaration.contains('=') && !field.declaration.ends_with('[');
        if ["SECRET_KEY", "JWT_SECRET", "JWT_SECRET_KEY"].contains(&field.name.as_str()) {
            needs.secret_key(&field.variable, KEY_LENGTH, reads(field));
        } else if is_required && !env_file.contains(&format!("{}=", field.variable)) {
            needs.require(&field.variable, reads(field));
        }
    }
}

/// Returns the database's URL, with the driver that the field's default or `.env.example` selects.
fn url_value(tree: &SourceTree<'_>, field: &Field, deps: &Dependencies) -> String {
    let example = read_source(tree, ".env.example").unwrap_or_default();
    let example = example
        .lines()
        .find(|line| line.starts_with(&field.variable));
    let examples = format!("{} {}", field.declaration, example.unwrap_or_default());
    // SQLAlchemy takes its driver from the scheme, and long defaulted to psycopg2.
    let needs_driver = deps.first(&["sqlalchemy", "sqlmodel"]).is_some()
        && (examples.contains("aiosqlite")
            || deps.first(&["psycopg2", "psycopg2-binary"]).is_none());
    let driver = deps.first(&["asyncpg", "psycopg"]).filter(|_| needs_driver);
    let scheme = match (DRIVER_SCHEME.captures(&examples), driver) {
        (Some(found), _) => found[1].to_owned(),
        (None, Some(driver)) => format!("postgresql+{driver}"),
        (None, None) => return "<url>".to_owned(),
    };
    format!("{scheme}://<user>:<password>@<host>:<port>/<name>")
}

/// Returns the usual paths of an application's settings.
fn settings_files(tree: &SourceTree<'_>) -> Vec<String> {
    let in_src = tree.dirs("src").into_iter().map(|dir| format!("src/{dir}"));
    let packages = tree.dirs("").into_iter().chain(in_src).take(PACKAGES_MAX);
    let dirs = std::iter::once(String::new()).chain(packages.map(|dir| dir + "/"));
    let names = [
        "config.py",
        "settings.py",
        "core/config.py",
        "core/settings.py",
    ];
    dirs.flat_map(|dir| names.map(|name| format!("{dir}{name}")))
        .collect()
}

/// Returns the first of the usual files that has settings classes, and their fields.
fn settings_fields(tree: &SourceTree<'_>) -> Option<(String, Vec<Field>)> {
    settings_files(tree).into_iter().find_map(|file| {
        let text = read_source(tree, &file)? + "\n";
        let classes = SETTINGS_CLASS.captures_iter(&text);
        let fields: Vec<Field> = classes.flat_map(|class| fields_of(&class[1])).collect();
        (!fields.is_empty()).then_some((file, fields))
    })
}

fn fields_of(body: &str) -> Vec<Field> {
    let is_lowercase = |name: &str| name.contains(char::is_lowercase);
    let is_case_sensitive = body.replace(' ', "").contains("case_sensitive=True");
    let prefix = PREFIX.captures(body).map(|found| found[1].to_uppercase());
    // A docstring can have lines that look like fields.
    let code: String = body.split("\"\"\"").step_by(2).collect();
    let fields = FIELD.captures_iter(&code).filter_map(|field| {
        let declaration = field["rest"].split(" #").next()?.trim().to_owned();
        // Aliases, nested models and lowercase variables follow other naming rules.
        let is_other = declaration.contains("alias")
            || declaration.contains("ClassVar")
            || declaration.ends_with("Settings")
            || declaration.ends_with("Config")
            || (is_case_sensitive && is_lowercase(&field["name"]));
        let name = field["name"].to_uppercase();
        (!is_other).then(|| Field {
            variable: format!("{}{name}", prefix.as_deref().unwrap_or_default()),
            name,
            declaration,
        })
    });
    fields.collect()
}
