//! Reads Prisma's schema, which names the application's database and the variables that hold its URL.

use std::sync::LazyLock;

use optimus_common::spec::CommandLine;
use optimus_common::spec::build::Step;
use regex::Regex;
use serde_json::Value;

use super::env_reads::Variables;
use super::needs::DatabaseNeed;
use super::paths::{normalize, parent};
use super::tree::{MANIFEST_MAX, SourceTree};
use super::{Detected, Draft, env_example, variables};

/// Since Prisma 7, this file has the URL.
const CONFIGS: [&str; 4] = [
    "prisma.config.ts",
    "prisma.config.js",
    "prisma.config.mjs",
    ".config/prisma.ts",
];
/// The paths at which Prisma's CLI looks for the schema.
const DEFAULT_PATHS: [&str; 3] = ["prisma/schema.prisma", "schema.prisma", "prisma/schema"];
/// Maximum number of files that are searched for the data source in a directory, and of packages in a workspace.
const FILES_MAX: usize = 50;
/// The SQLite database of a project that names none.
const DEFAULT_FILE: &str = "file:./data.db";
/// The variable that most applications pass to their driver.
const USUAL_VARIABLE: &str = "DATABASE_URL";
/// The words that the name of a variable with the client's URL starts with.
const URL_PREFIXES: &str = "DATABASE DB POSTGRES POSTGRESQL PG MYSQL MARIADB PRISMA";

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

static COMMENT: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)(?:^|\s)//.*$"));
static DATASOURCE: LazyLock<Regex> = LazyLock::new(|| pattern(r"datasource\s+\w+\s*\{([^}]*)"));
static PROVIDER: LazyLock<Regex> = LazyLock::new(|| pattern(r#"provider\s*=\s*"(\w+)""#));
static SCHEMA_PATH: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"\bschema\s*:\s*["'`]([\w./-]+)["'`]"#));
/// Matches the variable of a URL, in the schema or in the configuration.
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#"\b(?:url|directUrl)\s*[=:]\s*(?:process\.)?env(?:\.|[(\[]\s*["'`])(\w+)"#)
});
static FILE_URL: LazyLock<Regex> = LazyLock::new(|| pattern(r#"["'`](file:[^"'`]+)"#));
static MIGRATES: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"prisma\s+(?:migrate\s+deploy|db\s+push)"));

pub(super) struct Schema {
    /// The file with the data source.
    pub path: String,
    provider: String,
    /// The variables with the database's URL, the main one first.
    variables: Vec<String>,
    /// Whether the last of the variables is [`USUAL_VARIABLE`], although no file of Prisma names it.
    has_assumed_variable: bool,
    /// The URL of a SQLite file, if the schema or the configuration has one.
    file_url: Option<String>,
    /// Whether the schema has the URL, so that a relative one starts at the schema's directory.
    has_url: bool,
    /// The path to pass to the CLI, if it would not find the schema.
    argument: Option<String>,
}

impl Schema {
    pub fn read(tree: &SourceTree<'_>) -> Option<Schema> {
        let code = |path: &str| {
            let text = tree.text_up_to(path, MANIFEST_MAX)?;
            Some(COMMENT.replace_all(&text, "").into_owned())
        };
        let config = tree.first(&CONFIGS).and_then(code).unwrap_or_default();
        let package = package(tree);
        let configured = (SCHEMA_PATH.captures(&config))
            .and_then(|found| normalize(&found[1]))
            .or_else(|| normalize(package["prisma"]["schema"].as_str()?));
        let known = configured
            .into_iter()
            .chain(DEFAULT_PATHS.map(str::to_owned));
        let members = tree.dirs("packages").into_iter().take(FILES_MAX);
        let in_members = members.flat_map(|dir| {
            ["prisma/schema.prisma", "schema.prisma"].map(|file| format!("packages/{dir}/{file}"))
        });
        let mut locations =
            (known.map(|path| (path, true))).chain(in_members.map(|path| (path, false)));
        locations.find_map(|(location, is_known)| {
            let inner = tree.files(&location).into_iter();
            let inner = inner
                .filter(|name| name.ends_with(".prisma"))
                .take(FILES_MAX);
            let inner = inner.map(|name| format!("{location}/{name}"));
            let (path, source) = [location.clone()]
                .into_iter()
                .chain(inner)
                .find_map(|path| {
                    let source = DATASOURCE.captures(&code(&path)?)?[1].to_owned();
                    Some((path, source))
                })?;
            let has_url = VARIABLE.is_match(&source) || FILE_URL.is_match(&source);
            let urls = if has_url { &source } else { &config };
            let names = VARIABLE
                .captures_iter(urls)
                .map(|found| found[1].to_owned());
            let mut variables: Vec<String> =
                names.filter(|name| variables::is_valid(name)).collect();
            let file_url = FILE_URL.captures(urls).map(|found| found[1].to_owned());
            // Without a URL in the schema, the application passes one to its driver, usually from this variable.
            let has_assumed_variable = !has_url
                && file_url.is_none()
                && !variables.iter().any(|name| name == USUAL_VARIABLE);
            if has_assumed_variable {
                variables.push(USUAL_VARIABLE.into());
            }
            Some(Schema {
                provider: PROVIDER.captures(&source)?[1].to_owned(),
                path,
                variables,
                has_assumed_variable,
                file_url,
                has_url,
                argument: (!is_known).then_some(location),
            })
        })
    }

    pub fn is_sqlite(&self) -> bool {
        self.provider == "sqlite"
    }

    /// Returns the variables with the URL of a database server, each with its evidence.
    fn server_variables(&self, tree: &SourceTree<'_>) -> Vec<(String, String)> {
        if self.is_sqlite() {
            return vec![];
        }
        let config = tree.first(&CONFIGS).filter(|_| !self.has_url);
        let file = config.unwrap_or(self.path.as_str());
        let names = self.variables.iter();
        let mut found =
            Vec::from_iter(names.map(|name| (name.clone(), format!("{file} reads {name}"))));
        if self.has_url {
            return found;
        }
        if self.has_assumed_variable {
            found.pop();
        }
        let read = Variables::find(tree);
        let of_client =
            Vec::from_iter(read.names().filter(|name| is_client_url(tree, &read, name)));
        let is_assumed = self.has_assumed_variable
            && (of_client.is_empty() || read.reader(USUAL_VARIABLE).is_some());
        for name in of_client
            .into_iter()
            .chain(is_assumed.then_some(USUAL_VARIABLE))
        {
            if found.iter().all(|(known, _)| known != name) {
                let usual = || {
                    format!(
                        "{} has no URL, and Prisma clients usually read {name}",
                        self.path
                    )
                };
                found.push((name.to_owned(), read.evidence(name).unwrap_or_else(usual)));
            }
        }
        found
    }

    /// Returns the URL of the SQLite file. An image may set its variable itself, so it gets no default.
    fn sqlite_url(&self, tree: &SourceTree<'_>, is_image: bool) -> Option<String> {
        let Some(variable) = self.variables.first() else {
            return self.file_url.clone();
        };
        let example = env_example::find(tree).map(|(_, text)| text);
        let texts = tree.peek(".env").into_iter().chain(example);
        let mut examples = texts.flat_map(|text| env_example::parse(&text).0);
        let is_url = |value: &str| value.starts_with("file:") && !value.starts_with("file:/");
        let example = examples.find(|one| one.name == *variable && is_url(&one.value));
        (example.map(|one| one.value))
            .or_else(|| self.file_url.clone())
            .or_else(|| (!is_image).then(|| DEFAULT_FILE.to_owned()))
    }

    /// Returns the path of the SQLite file in the application.
    pub fn sqlite_file(&self, tree: &SourceTree<'_>, is_image: bool) -> Option<String> {
        let url = self.sqlite_url(tree, is_image)?;
        let file = url.strip_prefix("file:")?.split('?').next()?;
        let base = if self.has_url { parent(&self.path) } else { "" };
        normalize(&format!("{base}/{file}")).filter(|_| !file.starts_with('/'))
    }
}

/// Returns whether a variable is named like the URL of the main database, and is read where the client is created.
fn is_client_url(tree: &SourceTree<'_>, read: &Variables, name: &str) -> bool {
    let has = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    let mut words = name.split('_');
    variables::is_valid(name)
        && words.next().is_some_and(|word| has(URL_PREFIXES, word))
        && words
            .next_back()
            .is_some_and(|word| has("URL URI STRING", word))
        && !words.any(|word| has("TEST SHADOW REPLICA ACCELERATE", word))
        && read
            .reader(name)
            .and_then(|reader| tree.text_up_to(&reader.path, MANIFEST_MAX))
            .is_some_and(|text| text.contains("new PrismaClient"))
}

fn package(tree: &SourceTree<'_>) -> Value {
    let text = tree.text_up_to("package.json", MANIFEST_MAX);
    serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default()
}

/// Records the database, and runs Prisma's CLI where the project's own scripts do not.
pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) {
    let Some(schema) = Schema::read(tree) else {
        return;
    };
    let engine = variables::database_engine(&format!("{}://", schema.provider));
    for (variable, because) in schema.server_variables(tree) {
        match engine {
            Some(engine) => (draft.needs).database(DatabaseNeed::url(engine, &variable, because)),
            None => draft.needs.require(&variable, because),
        }
    }
    let package = package(tree);
    let tables = ["dependencies", "devDependencies"];
    let has_cli = tables.iter().any(|key| !package[key]["prisma"].is_null());
    // An image may lack the CLI, and its own command usually migrates.
    if !has_cli || draft.build.language.as_deref() != Some("node") {
        return;
    }
    let scripts = |names: &[&str]| {
        let scripts = names
            .iter()
            .filter_map(|name| package["scripts"][name].as_str());
        scripts.collect::<Vec<_>>().join("\n")
    };
    let argument = schema
        .argument
        .as_ref()
        .map(|path| format!(" --schema {path}"));
    let argument = argument.unwrap_or_default();

    let build =
        draft.build.display_steps().join("\n") + &scripts(&["postinstall", "prebuild", "build"]);
    if !build.contains("prisma generate") {
        let words = format!("prisma generate{argument}");
        let step = Step {
            name: "generate".into(),
            run: CommandLine::Argv(words.split(' ').map(str::to_owned).collect()),
            fills: None,
        };
        let steps = &draft.build.steps;
        let install = steps.iter().rposition(|step| step.name == "install");
        let position = install.map_or(steps.len(), |position| position + 1);
        draft.insert_step(position, step, &schema.path);
    }
    let start = draft.commands().join("\n") + &scripts(&["prestart", "start", "start:prod"]);
    if draft.release.is_some() || MIGRATES.is_match(&start) || schema.provider == "mongodb" {
        return;
    }
    let dir = parent(&schema.path);
    let has_migrations =
        |dir: &&str| tree.has_dir(format!("{dir}/migrations").trim_start_matches('/'));
    if [dir, "prisma"].iter().any(has_migrations) {
        let command = format!("prisma migrate deploy{argument}");
        draft.release = Some((command, schema.path));
    } else {
        draft.notes.push(format!(
            "{} has no migrations, so no tables are created: run `prisma migrate dev`, and commit its result",
            schema.path
        ));
    }
}

/// Points Prisma at the SQLite file for which a volume is proposed.
pub(super) fn set_sqlite_url(tree: &SourceTree<'_>, found: &mut Detected) {
    if found.build.dockerfile.is_none()
        && let Some(schema) = Schema::read(tree).filter(Schema::is_sqlite)
        && let Some(variable) = schema.variables.first()
        && let Some(url) = schema.sqlite_url(tree, false)
    {
        for process in &mut found.processes {
            process.settings.set_default(variable, &url);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::fixture::{database_env, detected};

    #[test]
    fn schema_without_url_uses_the_variable_of_the_client_or_the_configuration() {
        let package = ("package.json", r#"{"scripts": {"start": "a"}}"#);
        let schema = (
            "prisma/schema.prisma",
            "datasource db { provider = \"postgresql\" }",
        );
        let client = "new PrismaClient(adapter(process.env.PG_MAIN_URL, process.env.SITE_URL))";
        let config = "export default { datasource: { url: env('DATABASE_URL') } }";
        for (path, text, variable) in [
            ("lib/prisma.ts", client, "PG_MAIN_URL"),
            ("prisma.config.ts", config, "DATABASE_URL"),
        ] {
            let found = detected(&[package, schema, (path, text)]);
            assert_eq!(database_env(&found), format!("postgres {variable}=<url>"));
            assert_eq!(
                found.databases[0].because,
                format!("{path} reads {variable}")
            );
        }
    }
}
