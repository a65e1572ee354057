//! Matches the variables that an application reads with those that connect it to a database.

use std::collections::BTreeSet;

use optimus_common::spec::database::Engine;

use super::env_reads::Variables;
use super::needs::DatabaseNeed;
use super::variables::{PARTS, SELECTORS};

// Each list is separated by spaces.
const SQL_URLS: &str =
    "DATABASE_URL DATABASE_URI DB_URL DB_URI SQLALCHEMY_DATABASE_URI SQLALCHEMY_DATABASE_URL";
const POSTGRES_URLS: &str = "POSTGRES_URL POSTGRES_URI POSTGRESQL_URL PG_URL";
const MARIADB_URLS: &str = "MYSQL_URL MARIADB_URL";
const CACHE_URLS: &str = "REDIS_URL REDIS_URI VALKEY_URL";
/// The beginnings of the variables that hold the parts of an address.
const SQL_PREFIXES: &str = "DB_ DATABASE_ SQL_";
const POSTGRES_PREFIXES: &str = "POSTGRES_ POSTGRESQL_ PG_ PG";
const MARIADB_PREFIXES: &str = "MYSQL_ MARIADB_";
const CACHE_PREFIXES: &str = "REDIS_ VALKEY_";
const SPRING: &str = "org.springframework.boot";

/// A database's driver among the dependencies.
pub(super) struct Driver<'m> {
    pub engine: Engine,
    pub language: &'static str,
    pub name: &'static str,
    /// All packages in the driver's manifest.
    pub packages: &'m BTreeSet<String>,
}

pub(super) fn wordpress() -> DatabaseNeed {
    let env = [
        ("WORDPRESS_DB_HOST", "<host>:<port>"),
        ("WORDPRESS_DB_NAME", "<name>"),
        ("WORDPRESS_DB_USER", "<user>"),
        ("WORDPRESS_DB_PASSWORD", "<password>"),
    ];
    DatabaseNeed::new(Engine::Mariadb, &env, "WordPress needs MySQL")
}

/// Returns the SQL database that the application reads, if that is certain. `drivers` has the preferred engine first.
pub(super) fn sql(
    drivers: &[Driver<'_>],
    has_sqlite_driver: bool,
    variables: &Variables,
) -> Option<DatabaseNeed> {
    let driver = drivers.first()?;
    let may_use_another = |name: &str| {
        let reader = variables.reader(name);
        drivers.len() > 1 || has_sqlite_driver || reader.is_some_and(|file| file.mentions_sqlite)
    };
    // Without a value for its selector, the application could ignore the new database and write to a file.
    let mut selectors =
        (SQL_PREFIXES.split(' ')).flat_map(|prefix| read_with(prefix, SELECTORS, variables));
    if selectors.any(may_use_another) {
        return None;
    }
    match driver.language {
        "java" if drivers.len() == 1 => return jdbc(driver, variables),
        "dotnet" if drivers.len() == 1 => {
            let value =
                "Host=<host>;Port=<port>;Database=<name>;Username=<user>;Password=<password>";
            return connection_string(driver.engine, value, variables);
        }
        "java" | "dotnet" => return None,
        _ => {}
    }
    let (urls, prefixes) = match driver.engine {
        Engine::Postgres => (POSTGRES_URLS, POSTGRES_PREFIXES),
        _ => (MARIADB_URLS, MARIADB_PREFIXES),
    };
    let names = SQL_URLS.split(' ').chain(urls.split(' '));
    from_urls(driver.engine, names, &url_for(driver), variables).or_else(|| {
        // Unlike a URL, the parts do not name the engine.
        let mut prefixes = SQL_PREFIXES.split(' ').chain(prefixes.split(' '));
        prefixes
            .find_map(|prefix| from_parts(driver.engine, prefix, variables))
            .filter(|need| !may_use_another(&need.env[0].0))
    })
}

/// Returns the cache that the application reads.
pub(super) fn cache(driver: &Driver<'_>, variables: &Variables) -> Option<DatabaseNeed> {
    let engine = driver.engine;
    if driver.name == "spring-boot-starter-data-redis" {
        let because = "Spring Data Redis reads it";
        return Some(DatabaseNeed::url(engine, "SPRING_DATA_REDIS_URL", because));
    }
    if driver.language == "dotnet" {
        return connection_string(engine, "<host>:<port>,password=<password>", variables);
    }
    let mut prefixes = CACHE_PREFIXES.split(' ');
    from_urls(engine, CACHE_URLS.split(' '), "<url>", variables)
        .or_else(|| prefixes.find_map(|prefix| from_parts(engine, prefix, variables)))
}

/// Returns whether a variable of this name usually holds the address of a cache, or else of a SQL database.
pub(super) fn is_address(name: &str, of_cache: bool) -> bool {
    let (urls, prefixes): (&[&str], &[&str]) = match of_cache {
        true => (&[CACHE_URLS], &[CACHE_PREFIXES]),
        false => (
            &[SQL_URLS, POSTGRES_URLS, MARIADB_URLS],
            &[SQL_PREFIXES, POSTGRES_PREFIXES, MARIADB_PREFIXES],
        ),
    };
    let has = |lists: &[&str], word: &str| {
        let mut words = lists.iter().flat_map(|list| list.split(' '));
        words.any(|known| known == word)
    };
    has(urls, name) || (name.strip_suffix("HOST")).is_some_and(|prefix| has(prefixes, prefix))
}

/// Returns the URL in the form that the driver accepts.
fn url_for(driver: &Driver<'_>) -> String {
    let lists = |package: &str| driver.packages.contains(package);
    let uses_sqlalchemy = ["sqlalchemy", "flask-sqlalchemy", "sqlmodel"].map(lists);
    // SQLAlchemy takes its driver from the scheme.
    let scheme = match (driver.language, driver.name) {
        ("go", _) if driver.engine == Engine::Mariadb => {
            return "<user>:<password>@tcp(<host>:<port>)/<name>".to_owned();
        }
        _ if !uses_sqlalchemy.contains(&true) || lists("django") => return "<url>".to_owned(),
        (_, "psycopg" | "psycopg-binary") => "postgresql+psycopg".to_owned(),
        (_, name @ ("asyncpg" | "pg8000")) => format!("postgresql+{name}"),
        (_, name @ ("pymysql" | "aiomysql" | "asyncmy")) => format!("mysql+{name}"),
        _ => return "<url>".to_owned(),
    };
    format!("{scheme}://<user>:<password>@<host>:<port>/<name>")
}

fn from_urls<'n>(
    engine: Engine,
    names: impl Iterator<Item = &'n str>,
    url: &str,
    variables: &Variables,
) -> Option<DatabaseNeed> {
    let read = names.filter(|name| variables.reader(name).is_some());
    let env = Vec::from_iter(read.map(|name| (name, url)));
    let because = variables.evidence(env.first()?.0)?;
    Some(DatabaseNeed::new(engine, &env, because))
}

/// Returns the database whose host and login the application reads from variables that start with `prefix`.
fn from_parts(engine: Engine, prefix: &str, variables: &Variables) -> Option<DatabaseNeed> {
    let is_cache = engine == Engine::Valkey;
    let mut env = Vec::new();
    for (part, endings) in PARTS {
        if is_cache && matches!(part, "<name>" | "<user>") {
            continue;
        }
        let names = read_with(prefix, endings, variables);
        // A database has its engine's usual port.
        if names.is_empty() && part != "<port>" {
            return None;
        }
        env.extend(names.into_iter().map(|name| (name, part)));
    }
    let because = variables.evidence(env.first()?.0)?;
    Some(DatabaseNeed::new(engine, &env, because))
}

/// Returns the variables that are read, and whose names consist of `prefix` and one of the `endings`.
fn read_with<'v>(prefix: &str, endings: &str, variables: &'v Variables) -> Vec<&'v str> {
    let matches = |name: &&str| {
        let mut endings = endings.split(' ');
        endings.any(|ending| name.strip_prefix(prefix) == Some(ending))
    };
    variables.names().filter(matches).collect()
}

fn jdbc(driver: &Driver<'_>, variables: &Variables) -> Option<DatabaseNeed> {
    let url = match (driver.engine, driver.name.contains("mysql")) {
        (Engine::Postgres, _) => "jdbc:postgresql://<host>:<port>/<name>",
        (_, true) => "jdbc:mysql://<host>:<port>/<name>",
        (_, false) => "jdbc:mariadb://<host>:<port>/<name>",
    };
    let (prefix, because) = match driver.packages.contains(SPRING) {
        true => ("SPRING_DATASOURCE", "Spring Boot reads it".to_owned()),
        false => ("JDBC_DATABASE", variables.evidence("JDBC_DATABASE_URL")?),
    };
    let names = ["URL", "USERNAME", "PASSWORD"].map(|ending| format!("{prefix}_{ending}"));
    let values = [url, "<user>", "<password>"];
    let env = Vec::from_iter(names.iter().map(String::as_str).zip(values));
    Some(DatabaseNeed::new(driver.engine, &env, because))
}

/// Returns the database of a .NET application, if only one of its connection strings can be meant.
fn connection_string(engine: Engine, value: &str, variables: &Variables) -> Option<DatabaseNeed> {
    let is_meant = |name: &&str| {
        let lowercase = name.to_ascii_lowercase();
        let is_cache = lowercase.contains("redis") || lowercase.contains("cache");
        name.starts_with("ConnectionStrings__") && is_cache == (engine == Engine::Valkey)
    };
    match Vec::from_iter(variables.names().filter(is_meant))[..] {
        [name] => from_urls(engine, std::iter::once(name), value, variables),
        _ => None,
    }
}
