//! Decides which databases an application needs. A driver among its dependencies is not enough: its code must also
//! read the database's address from the environment.

use std::collections::BTreeSet;

use optimus_common::spec::database::Engine;
use serde::Serialize;

use super::connections::{self, Driver};
use super::env_reads::Variables;
use super::needs::DatabaseNeed;
use super::tree::SourceTree;
use super::{Detected, dotnet, wordpress};

/// Maximum number of manifests that are read for one language.
const MANIFESTS_MAX: usize = 20;

const SQLITE_DRIVERS: &str = "sqlite3 better-sqlite3 @prisma/adapter-better-sqlite3 @libsql/client @louislam/sqlite3 aiosqlite rusqlite sqlx-sqlite sqlite-jdbc \
    github.com/mattn/go-sqlite3 modernc.org/sqlite gorm.io/driver/sqlite microsoft.data.sqlite microsoft.entityframeworkcore.sqlite";

const MONGODB_DRIVERS: &str = "mongodb mongoose pymongo flask-pymongo mongoengine motor beanie mongoid mongo go.mongodb.org/mongo-driver";

/// A database in the generated project file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DatabaseProposal {
    /// The name of its `[database.NAME]` table.
    pub name: String,
    pub engine: &'static str,
    pub version: String,
    /// The variables that connect a process to it.
    pub env: Vec<(String, String)>,
    /// The evidence, such as `settings.py reads DATABASE_URL`.
    pub because: String,
    /// Whether nothing asks for this version, so that the cluster may choose another.
    #[serde(skip)]
    pub(crate) has_default_version: bool,
    /// False if the user has created the database, so that the project file only refers to it.
    #[serde(skip)]
    pub(crate) is_declared: bool,
}

impl DatabaseProposal {
    pub(super) fn new(need: &DatabaseNeed) -> Self {
        let (name, default_version) = match need.engine {
            Engine::Postgres => ("db", "17"),
            Engine::Mariadb => ("db", "10.11"),
            Engine::Valkey => ("cache", "9"),
            Engine::Redis => ("cache", "8"),
        };
        let version = (need.version.as_deref())
            .filter(|version| need.engine.parse_version(version).is_some());
        let with_references = |(variable, value): &(String, String)| {
            let value = value
                .replace('<', &format!("{{{{ databases.{name}."))
                .replace('>', " }}");
            (variable.clone(), value)
        };
        DatabaseProposal {
            name: name.to_owned(),
            engine: need.engine.facts().name,
            version: version.unwrap_or(default_version).to_owned(),
            env: need.env.iter().map(with_references).collect(),
            because: need.because.clone(),
            has_default_version: version.is_none(),
            is_declared: true,
        }
    }

    /// Returns the proposal under the first name that is not taken.
    pub(super) fn renamed(&self, is_taken: impl Fn(&str) -> bool) -> DatabaseProposal {
        let mut renamed = self.clone();
        for number in 2_u32.. {
            if !is_taken(&renamed.name) {
                break;
            }
            renamed.name = format!("{}{number}", self.name);
        }
        for (_, value) in &mut renamed.env {
            *value = value.replace(&reference(&self.name), &reference(&renamed.name));
        }
        renamed
    }

    /// Returns the variables that hold a part of the database's address or login.
    pub(super) fn address_variables(&self) -> impl Iterator<Item = &str> {
        let reference = reference(&self.name);
        let env = self.env.iter();
        env.filter(move |(_, value)| value.contains(&reference))
            .map(|(name, _)| name.as_str())
    }

    pub(super) fn is_cache(&self) -> bool {
        matches!(self.engine, "valkey" | "redis")
    }

    /// Returns the engine, the version and the variables, such as `postgres 17, in DATABASE_URL`.
    pub(super) fn summary(&self) -> String {
        let variables = Vec::from_iter(self.env.iter().map(|(name, _)| name.as_str())).join(", ");
        format!("{} {}, in {variables}", self.engine, self.version)
    }
}

/// Returns the text with which a variable refers to a part of the database `name`.
pub(super) fn reference(name: &str) -> String {
    format!("databases.{name}.")
}

impl Detected {
    /// Replaces the default version of an engine in the proposals and add-ons. Returns whether any has the engine.
    pub fn propose_version(&mut self, engine: Engine, version: &str) -> bool {
        let facts = engine.facts();
        let proposals = (self.databases.iter_mut())
            .filter(|proposal| proposal.engine == facts.name && proposal.has_default_version)
            .map(|proposal| &mut proposal.version);
        let default = facts.example_version.trim_matches('"');
        let addons = (self.app.addons.iter_mut())
            .filter(|addon| addon.engine == engine && addon.version == default)
            .map(|addon| &mut addon.version);
        let mut is_proposed = false;
        for proposed in proposals.chain(addons) {
            version.clone_into(proposed);
            is_proposed = true;
        }
        is_proposed
    }
}

/// A language's manifests and drivers. Each list is separated by spaces.
struct Ecosystem {
    language: &'static str,
    manifests: &'static str,
    postgres: &'static str,
    mariadb: &'static str,
    valkey: &'static str,
}

const ECOSYSTEMS: [Ecosystem; 8] = [
    Ecosystem {
        language: "go",
        manifests: "go.mod",
        postgres: "github.com/jackc/pgx github.com/lib/pq gorm.io/driver/postgres",
        mariadb: "github.com/go-sql-driver/mysql gorm.io/driver/mysql",
        valkey: "github.com/redis/go-redis github.com/go-redis/redis github.com/gomodule/redigo github.com/valkey-io/valkey-go",
    },
    Ecosystem {
        language: "rust",
        manifests: "Cargo.toml",
        // `postgres` and `mysql` are also the features of SQLx and Diesel.
        postgres: "postgres tokio-postgres deadpool-postgres sqlx-postgres",
        mariadb: "mysql mysql-async sqlx-mysql",
        valkey: "redis deadpool-redis fred",
    },
    Ecosystem {
        language: "java",
        manifests: "pom.xml build.gradle build.gradle.kts",
        postgres: "org.postgresql quarkus-jdbc-postgresql",
        mariadb: "mariadb-java-client mysql-connector-j mysql-connector-java quarkus-jdbc-mariadb quarkus-jdbc-mysql",
        valkey: "spring-boot-starter-data-redis jedis lettuce-core redisson",
    },
    Ecosystem {
        language: "dotnet",
        manifests: "",
        postgres: "npgsql npgsql.entityframeworkcore.postgresql",
        mariadb: "mysqlconnector mysql.data pomelo.entityframeworkcore.mysql",
        valkey: "stackexchange.redis microsoft.extensions.caching.stackexchangeredis",
    },
    Ecosystem {
        language: "python",
        manifests: "requirements.txt pyproject.toml Pipfile requirements/base.txt requirements/prod.txt requirements/production.txt",
        // django-heroku installs psycopg2.
        postgres: "psycopg2 psycopg2-binary psycopg psycopg-binary asyncpg pg8000 django-heroku django-on-heroku",
        mariadb: "mysqlclient pymysql aiomysql asyncmy mysql-connector-python mariadb",
        valkey: "redis valkey django-redis django-valkey channels-redis rq",
    },
    Ecosystem {
        language: "ruby",
        manifests: "Gemfile",
        postgres: "pg",
        mariadb: "mysql2 trilogy",
        valkey: "redis redis-client sidekiq",
    },
    Ecosystem {
        language: "php",
        manifests: "composer.json",
        postgres: "ext-pgsql ext-pdo-pgsql",
        mariadb: "ext-mysqli ext-pdo-mysql",
        valkey: "ext-redis predis/predis",
    },
    Ecosystem {
        language: "node",
        // A workspace lists its drivers in the package of its server.
        manifests: "package.json server/package.json backend/package.json api/package.json apps/server/package.json \
            apps/backend/package.json apps/api/package.json packages/server/package.json packages/backend/package.json \
            packages/db/package.json packages/database/package.json",
        postgres: "pg pg-promise postgres @prisma/adapter-pg @payloadcms/db-postgres @mikro-orm/postgresql",
        mariadb: "mysql mysql2 mariadb @prisma/adapter-mariadb",
        valkey: "redis ioredis iovalkey bull bullmq",
    },
];

/// A manifest and the packages that it names.
struct Manifest {
    path: String,
    language: &'static str,
    packages: BTreeSet<String>,
}

/// Returns at most one SQL database and one cache: those that `found` needs, or else those that the source reads.
pub(super) fn propose(
    tree: &SourceTree<'_>,
    found: &Detected,
    variables: &Variables,
) -> Vec<DatabaseProposal> {
    // Laravel's stock settings read the address of every engine, whichever is used.
    if lists(tree, "laravel/framework") {
        return Vec::from_iter(found.needs.databases.iter().map(DatabaseProposal::new));
    }
    let manifests: Vec<(&Ecosystem, Manifest)> = ECOSYSTEMS
        .iter()
        .flat_map(|ecosystem| read(tree, ecosystem).map(move |manifest| (ecosystem, manifest)))
        .collect();
    let driver = |engine: Engine| {
        manifests.iter().find_map(|(ecosystem, manifest)| {
            let drivers = match engine {
                Engine::Postgres => ecosystem.postgres,
                Engine::Mariadb => ecosystem.mariadb,
                Engine::Valkey | Engine::Redis => ecosystem.valkey,
            };
            let mut drivers = drivers.split(' ');
            Some(Driver {
                engine,
                language: manifest.language,
                name: drivers.find(|name| manifest.packages.contains(*name))?,
                packages: &manifest.packages,
            })
        })
    };
    let sql = match wordpress::is_wordpress(tree) {
        true => (!tree.has("wp-config.php") || variables.reader("WORDPRESS_DB_HOST").is_some())
            .then(connections::wordpress),
        false => {
            let drivers = [Engine::Postgres, Engine::Mariadb].into_iter();
            let drivers = Vec::from_iter(drivers.filter_map(driver));
            connections::sql(&drivers, sqlite_driver(tree).is_some(), variables)
        }
    };
    let cache = driver(Engine::Valkey).and_then(|driver| connections::cache(&driver, variables));
    let mut needs = found.needs.clone();
    let of_stack = super::compose::databases(tree);
    for need in sql.into_iter().chain(cache).chain(of_stack) {
        let mut known = needs.databases.iter();
        if known.all(|known| known.is_cache() != need.is_cache()) {
            needs.database(need);
        }
    }
    needs.databases.iter().map(DatabaseProposal::new).collect()
}

/// Requires the variable with the URL of MongoDB, for which there is no engine. Beside a SQL driver, MongoDB may be optional.
pub(super) fn require_mongodb_url(
    tree: &SourceTree<'_>,
    found: &mut Detected,
    variables: &Variables,
) {
    let manifests = Vec::from_iter(
        ECOSYSTEMS
            .iter()
            .flat_map(|ecosystem| read(tree, ecosystem)),
    );
    let has_any = |names: &str| {
        names
            .split(' ')
            .any(|name| manifests.iter().any(|one| one.packages.contains(name)))
    };
    let has_sql = has_any(SQLITE_DRIVERS)
        || ECOSYSTEMS
            .iter()
            .any(|one| has_any(one.postgres) || has_any(one.mariadb));
    if has_sql || !has_any(MONGODB_DRIVERS) {
        return;
    }
    let is_url = |name: &&str| {
        matches!(name.rsplit('_').next(), Some("URL" | "URI" | "STRING"))
            && !name.contains("TEST")
            && (name.contains("MONGO") || connections::is_address(name, false))
    };
    // An application that reads several names needs only one of them.
    let names = variables.names().filter(is_url);
    if let Some(name) = names.min_by_key(|name| (!name.contains("MONGO"), name.len()))
        && let Some(evidence) = variables.evidence(name)
    {
        let because =
            format!("{evidence} for MongoDB, which Optimus does not provide as a database");
        found.needs.require(name, because);
    }
}

/// Returns the evidence that a manifest lists a SQLite driver.
pub(super) fn sqlite_driver(tree: &SourceTree<'_>) -> Option<String> {
    let mut manifests = ECOSYSTEMS
        .iter()
        .flat_map(|ecosystem| read(tree, ecosystem));
    manifests.find_map(|manifest| {
        let mut drivers = SQLITE_DRIVERS.split(' ');
        let driver = drivers.find(|driver| manifest.packages.contains(*driver))?;
        Some(format!("{} lists {driver}", manifest.path))
    })
}

/// Returns whether a manifest lists a package.
pub(super) fn lists(tree: &SourceTree<'_>, package: &str) -> bool {
    let mut manifests = ECOSYSTEMS
        .iter()
        .flat_map(|ecosystem| read(tree, ecosystem));
    manifests.any(|manifest| manifest.packages.contains(package))
}

/// Returns a warning for each add-on whose driver a Python project lacks.
pub(super) fn python_notes(tree: &SourceTree<'_>, found: &Detected) -> Vec<String> {
    let ecosystem = ECOSYSTEMS.iter().find(|one| one.language == "python");
    let is_python = found.build.language.as_deref() == Some("python");
    let Some(python) = ecosystem.filter(|_| is_python) else {
        return vec![];
    };
    let manifests: Vec<Manifest> = read(tree, python).collect();
    let lists = |names: &str| {
        let has = |name| manifests.iter().any(|one| one.packages.contains(name));
        names.split(' ').any(has)
    };
    let mut notes = Vec::new();
    for addon in &found.app.addons {
        let (drivers, usual) = match addon.engine {
            Engine::Postgres => (python.postgres, "psycopg2-binary"),
            Engine::Mariadb => (python.mariadb, "mysqlclient"),
            _ => continue,
        };
        if let Some(manifest) = manifests.first().filter(|_| !lists(drivers)) {
            notes.push(format!(
                "app.json asks for {}, but {} lists no driver for it: add one, such as `{usual}`",
                addon.engine.facts().name,
                manifest.path
            ));
        }
    }
    notes
}

/// Makes the cache Celery's broker, and proposes one if Celery has a driver for it. Celery reads this variable whatever its
/// settings say.
pub(super) fn add_celery_broker(tree: &SourceTree<'_>, found: &mut Detected) {
    let has_addon = (found.app.addons.iter()).any(|addon| addon.engine == Engine::Valkey);
    let python = ECOSYSTEMS.iter().filter(|one| one.language == "python");
    let mut manifests = python.flat_map(|ecosystem| read(tree, ecosystem));
    let has_both = |manifest: &Manifest| {
        manifest.packages.contains("celery") && manifest.packages.contains("redis")
    };
    let Some(manifest) = manifests.find(has_both).filter(|_| !has_addon) else {
        return;
    };
    let because = format!("{} lists celery and redis", manifest.path);
    let need = DatabaseNeed::url(Engine::Valkey, "CELERY_BROKER_URL", because);
    let broker = DatabaseProposal::new(&need);
    match found.databases.iter_mut().find(|one| one.is_cache()) {
        Some(cache) if cache.env.iter().any(|(name, _)| *name == broker.env[0].0) => {}
        Some(cache) => cache.env.extend(broker.env),
        None => found.databases.push(broker),
    }
}

fn read(tree: &SourceTree<'_>, ecosystem: &Ecosystem) -> impl Iterator<Item = Manifest> {
    let language = ecosystem.language;
    let paths = match language {
        "dotnet" => dotnet::project_files(tree),
        _ => ecosystem.manifests.split(' ').map(str::to_owned).collect(),
    };
    paths
        .into_iter()
        .take(MANIFESTS_MAX)
        .filter_map(move |path| {
            let packages = packages(&path, &tree.text(&path)?);
            Some(Manifest {
                path,
                language,
                packages,
            })
        })
}

/// Returns the names in a manifest that can be packages, in lowercase and with `-` for `_`.
fn packages(path: &str, text: &str) -> BTreeSet<String> {
    // A Go module's path ends in its major version.
    let normalize = |name: &str| {
        let versioned = name
            .rsplit_once("/v")
            .filter(|(_, major)| major.parse::<u8>().is_ok());
        versioned
            .map_or(name, |(name, _)| name)
            .to_ascii_lowercase()
            .replace('_', "-")
    };
    if path.ends_with(".json") {
        let json: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
        // SvelteKit bundles the server, so its generator lists drivers as development dependencies.
        let is_bundled = json["devDependencies"].get("@sveltejs/kit").is_some();
        let tables = ["dependencies", "require"]
            .into_iter()
            .chain(is_bundled.then_some("devDependencies"))
            .filter_map(|key| json.get(key)?.as_object());
        return tables
            .flat_map(|table| table.keys())
            .map(|name| normalize(name))
            .collect();
    }
    let is_prose = |line: &str| {
        [
            "//",
            "<!--",
            "<description",
            "description",
            "keywords",
            "name ",
            "name=",
        ]
        .iter()
        .any(|start| line.starts_with(start))
    };
    text.lines()
        .map(str::trim)
        .filter(|line| !is_prose(line) && !line.ends_with("// indirect"))
        .filter_map(|line| line.split('#').next())
        .flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && !"._-/".contains(c)))
        .map(normalize)
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn mongodb_url_is_required_if_it_is_the_only_database() {
        for (drivers, is_required) in [
            (r#""mongoose": "9""#, true),
            (r#""mongoose": "9", "pg": "8""#, false),
            ("", false),
        ] {
            let package =
                format!(r#"{{"scripts": {{"start": "a"}}, "dependencies": {{{drivers}}}}}"#);
            let code = ("app.js", "connect(process.env.MONGODB_URI)");
            let found = crate::fixture::detected(&[("package.json", package.as_str()), code]);
            let because = found.first_deploy.missing.get("MONGODB_URI");
            assert_eq!(
                because.is_some_and(|text| text.contains("for MongoDB")),
                is_required,
                "{drivers}"
            );
        }
    }
}
