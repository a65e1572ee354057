//! Proposes databases for the drivers among a project's dependencies. A driver does not prove that the project needs a
//! new database, so a proposal only appears as comments in the project file.

use std::collections::BTreeSet;

use optimus_common::spec::database;
use serde::Serialize;

use super::tree::SourceTree;
use super::{Detected, Process, dotnet, php};

/// Maximum number of manifests that are read for one language.
const MANIFESTS_MAX: usize = 20;

const SQLITE_DRIVERS: &str = "sqlite3 better-sqlite3 @prisma/adapter-better-sqlite3 @libsql/client @louislam/sqlite3 aiosqlite rusqlite sqlx-sqlite sqlite-jdbc \
    github.com/mattn/go-sqlite3 modernc.org/sqlite gorm.io/driver/sqlite microsoft.data.sqlite microsoft.entityframeworkcore.sqlite";

/// A database that the project probably needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DatabaseProposal {
    /// The name of its `[database.NAME]` table.
    pub name: String,
    pub engine: &'static str,
    pub version: String,
    /// The variables that connect a process to it.
    pub env: Vec<(&'static str, String)>,
    /// The evidence, such as `requirements.txt lists psycopg`.
    pub because: String,
}

impl DatabaseProposal {
    /// Returns the proposal under a name that none of the `workloads` has.
    pub(super) fn renamed(&self, workloads: &[&str]) -> DatabaseProposal {
        let mut renamed = self.clone();
        while workloads.contains(&renamed.name.as_str()) {
            renamed.name.push('2');
        }
        for (_, value) in &mut renamed.env {
            *value = value.replace(
                &format!("databases.{}.", self.name),
                &format!("databases.{}.", renamed.name),
            );
        }
        renamed
    }

    /// Returns a note for users who have not seen the project file.
    pub fn summary(&self) -> String {
        format!(
            "{}, so `optimus init` proposes a {} database; uncomment its lines in optimus.toml to create it",
            self.because, self.engine
        )
    }
}

impl Detected {
    /// Replaces the default version of an engine in the proposals and add-ons. Returns whether any has the engine.
    pub fn propose_version(&mut self, engine: database::Engine, version: &str) -> bool {
        let facts = engine.facts();
        let proposals = (self.databases.iter_mut())
            .filter(|proposal| proposal.engine == facts.name)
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Engine {
    Postgres,
    MariaDb,
    Valkey,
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
        postgres: "psycopg psycopg-binary psycopg2 psycopg2-binary asyncpg pg8000",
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
        manifests: "package.json",
        postgres: "pg pg-promise postgres @prisma/adapter-pg",
        mariadb: "mysql mysql2 mariadb @prisma/adapter-mariadb",
        valkey: "redis ioredis iovalkey bullmq",
    },
];

/// A manifest and the packages that it names.
struct Manifest {
    path: String,
    language: &'static str,
    packages: BTreeSet<String>,
}

/// Returns at most one SQL database and one cache.
pub(super) fn propose(tree: &SourceTree<'_>, processes: &[Process]) -> Vec<DatabaseProposal> {
    let is_site = |process: &Process| {
        process
            .run
            .as_ref()
            .is_some_and(|run| super::site::is_static_server(run))
    };
    if processes.iter().all(is_site) {
        return vec![];
    }
    if php::is_wordpress(tree) {
        let manifest = Manifest {
            path: "wp-settings.php".into(),
            language: "wordpress",
            packages: BTreeSet::new(),
        };
        return vec![DatabaseProposal {
            because: "WordPress needs MySQL".into(),
            ..proposal(Engine::MariaDb, "db", &manifest, "mysqli")
        }];
    }
    let manifests: Vec<(&Ecosystem, Manifest)> = ECOSYSTEMS
        .iter()
        .flat_map(|ecosystem| read(tree, ecosystem).map(move |manifest| (ecosystem, manifest)))
        .collect();
    let find = |engine: Engine, name: &str| {
        manifests.iter().find_map(|(ecosystem, manifest)| {
            let drivers = match engine {
                Engine::Postgres => ecosystem.postgres,
                Engine::MariaDb => ecosystem.mariadb,
                Engine::Valkey => ecosystem.valkey,
            };
            let driver = drivers
                .split(' ')
                .find(|driver| manifest.packages.contains(*driver))?;
            Some(proposal(engine, name, manifest, driver))
        })
    };
    let sql = find(Engine::Postgres, "db").or_else(|| find(Engine::MariaDb, "db"));
    sql.into_iter()
        .chain(find(Engine::Valkey, "cache"))
        .collect()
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

/// Returns a warning for each step that a Python project lacks before it can use its SQL database.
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
            // django-heroku installs a driver.
            database::Engine::Postgres if !lists("django-heroku django-on-heroku") => {
                (python.postgres, "psycopg2-binary")
            }
            database::Engine::Mariadb => (python.mariadb, "mysqlclient"),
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
    let mut commands = found.processes.iter().filter_map(|one| one.run.as_ref());
    let is_migrated =
        found.release_command.is_some() || commands.any(|run| run.contains(" upgrade"));
    if let Some(file) = tree
        .first(&["migrations/env.py", "alembic/env.py"])
        .filter(|_| !is_migrated)
    {
        let command = match lists("flask-migrate alchemical") {
            true => "flask db upgrade",
            false => "alembic upgrade head",
        };
        notes.push(format!(
            "{file} belongs to migrations, but no command applies them: set `release_command = \"{command}\"` in optimus.toml"
        ));
    }
    notes
}

/// Makes a proposed cache Celery's broker. Celery reads this variable whatever its settings say.
pub(super) fn add_celery_broker(tree: &SourceTree<'_>, proposals: &mut [DatabaseProposal]) {
    let python = ECOSYSTEMS.iter().filter(|one| one.language == "python");
    let mut manifests = python.flat_map(|ecosystem| read(tree, ecosystem));
    if let Some(cache) = proposals.iter_mut().find(|one| one.engine == "valkey")
        && manifests.any(|manifest| manifest.packages.contains("celery"))
    {
        let url = format!("{{{{ databases.{}.url }}}}", cache.name);
        cache.env.push(("CELERY_BROKER_URL", url));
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

fn proposal(engine: Engine, name: &str, manifest: &Manifest, driver: &str) -> DatabaseProposal {
    let is_spring = manifest.packages.contains("org.springframework.boot");
    let jdbc = match (engine, driver.contains("mysql")) {
        (Engine::Postgres, _) => "jdbc:postgresql://<host>:<port>/<name>",
        (_, true) => "jdbc:mysql://<host>:<port>/<name>",
        (_, false) => "jdbc:mariadb://<host>:<port>/<name>",
    };
    // These drivers do not accept the usual URL.
    let env = match (manifest.language, engine) {
        ("java", Engine::Valkey) if is_spring => vec![("SPRING_DATA_REDIS_URL", "<url>")],
        ("dotnet", Engine::Valkey) => vec![(
            "ConnectionStrings__Redis",
            "<host>:<port>,password=<password>",
        )],
        (_, Engine::Valkey) => vec![("REDIS_URL", "<url>")],
        ("java", _) if is_spring => vec![
            ("SPRING_DATASOURCE_URL", jdbc),
            ("SPRING_DATASOURCE_USERNAME", "<user>"),
            ("SPRING_DATASOURCE_PASSWORD", "<password>"),
        ],
        ("java", _) => vec![
            ("JDBC_DATABASE_URL", jdbc),
            ("JDBC_DATABASE_USERNAME", "<user>"),
            ("JDBC_DATABASE_PASSWORD", "<password>"),
        ],
        ("dotnet", _) => vec![(
            "ConnectionStrings__DefaultConnection",
            "Host=<host>;Port=<port>;Database=<name>;Username=<user>;Password=<password>",
        )],
        ("wordpress", _) => vec![
            ("WORDPRESS_DB_HOST", "<host>:<port>"),
            ("WORDPRESS_DB_NAME", "<name>"),
            ("WORDPRESS_DB_USER", "<user>"),
            ("WORDPRESS_DB_PASSWORD", "<password>"),
        ],
        ("go", Engine::MariaDb) => vec![(
            "DATABASE_URL",
            "<user>:<password>@tcp(<host>:<port>)/<name>",
        )],
        _ => vec![("DATABASE_URL", "<url>")],
    };
    let references = |value: &str| {
        value
            .replace('<', &format!("{{{{ databases.{name}."))
            .replace('>', " }}")
    };
    let (engine, version) = match engine {
        Engine::Postgres => ("postgres", "17"),
        Engine::MariaDb => ("mariadb", "10.11"),
        Engine::Valkey => ("valkey", "9"),
    };
    DatabaseProposal {
        name: name.to_owned(),
        engine,
        version: version.to_owned(),
        env: env
            .into_iter()
            .map(|(variable, value)| (variable, references(value)))
            .collect(),
        because: format!("{} lists {driver}", manifest.path),
    }
}
