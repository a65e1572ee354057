//! Finds the databases and the secret key of a Laravel or Symfony application. It may be built from a Dockerfile.

use optimus_common::spec::database::Engine;
use regex::Regex;

use super::laravel::config_file;
use super::needs::{DatabaseNeed, KEY_LENGTH, Needs};
use super::tree::{MANIFEST_MAX, SourceTree};
use super::{Detected, php};

/// Laravel's default cipher accepts only a key of this length.
const LARAVEL_KEY_LENGTH: u16 = 32;
/// The files with examples of the variables, those for production first.
const ENV_FILES: [&str; 5] = [
    ".env.production",
    ".env.prod",
    ".env.example",
    ".env.dist",
    ".env",
];
/// The files whose default driver may be Redis.
const REDIS_USERS: [&str; 3] = ["cache.php", "queue.php", "session.php"];

pub(super) fn add(tree: &SourceTree<'_>, found: &mut Detected) {
    if !matches!(found.build.language.as_deref(), Some("php" | "docker")) {
        return;
    }
    if php::is_laravel(tree) {
        laravel(tree, &mut found.needs);
    } else if php::is_symfony(tree) {
        symfony(tree, &mut found.needs);
    }
}

fn laravel(tree: &SourceTree<'_>, needs: &mut Needs) {
    // A deployment file may have asked for a key of the usual length.
    needs.keys.remove("APP_KEY");
    needs.secret_key("APP_KEY", LARAVEL_KEY_LENGTH, "Laravel needs it");
    let config = read(tree, &config_file(tree, "database.php"));
    if let Some((engine, because)) = laravel_engine(tree, needs) {
        let connection = match engine {
            Engine::Postgres => "pgsql",
            _ => "mysql",
        };
        let mut env = vec![
            ("DB_CONNECTION", connection),
            ("DB_HOST", "<host>"),
            ("DB_PORT", "<port>"),
            ("DB_DATABASE", "<name>"),
            ("DB_USERNAME", "<user>"),
            ("DB_PASSWORD", "<password>"),
        ];
        // The URL overrides the parts, so a user who has set it already has a database.
        let urls = ["DB_URL", "DATABASE_URL"].into_iter();
        let urls = urls.filter(|name| config.contains(&format!("'{name}'")));
        env.extend(urls.map(|name| (name, "<url>")));
        needs.database(DatabaseNeed::new(engine, &env, because));
    }
    let uses_redis = |file: &String| default_driver(tree, file).as_deref() == Some("redis");
    let files = REDIS_USERS.map(|name| config_file(tree, name));
    if let Some(file) = files.into_iter().find(uses_redis) {
        let because = format!("{file} uses Redis");
        needs.database(DatabaseNeed::url(Engine::Valkey, "REDIS_URL", because));
    }
}

/// Returns the engine and its evidence, unless the application uses SQLite. Laravel's configuration has a connection for
/// every engine, so only the selected one counts.
fn laravel_engine(tree: &SourceTree<'_>, needs: &Needs) -> Option<(Engine, String)> {
    let mut known = needs.databases.iter();
    if let Some(need) = known.find(|need| matches!(need.engine, Engine::Postgres | Engine::Mariadb))
    {
        return Some((need.engine, need.because.clone()));
    }
    if read(tree, "app.json").contains("heroku-postgresql") {
        return Some((Engine::Postgres, "app.json asks for PostgreSQL".into()));
    }
    let config = config_file(tree, "database.php");
    let (connection, file) = match example(tree, "DB_CONNECTION") {
        Some((connection, file)) => (connection, file.to_owned()),
        None => (default_driver(tree, &config)?, config),
    };
    let because = format!("{file} selects the connection {connection}");
    Some((engine_named(&connection)?, because))
}

/// Returns the driver that a configuration file selects, as in `'default' => env('DB_CONNECTION', 'mysql')`.
fn default_driver(tree: &SourceTree<'_>, file: &str) -> Option<String> {
    let setting = r"(?m)^\s*'(?:default|driver)'\s*=>\s*(?:\w+\('\w+',\s*)*'(\w+)'";
    let setting = Regex::new(setting).expect("the built-in regex is valid");
    Some(setting.captures(&read(tree, file))?[1].to_owned())
}

fn symfony(tree: &SourceTree<'_>, needs: &mut Needs) {
    needs.secret_key("APP_SECRET", KEY_LENGTH, "Symfony needs it");
    if php::requires(tree, "doctrine/doctrine-bundle")
        && let Some((url, file)) = example(tree, "DATABASE_URL")
        && let Some(engine) = url.split(':').next().and_then(engine_named)
    {
        let because = format!("{file} has Doctrine's DATABASE_URL");
        needs.database(DatabaseNeed::url(engine, "DATABASE_URL", because));
    }
}

fn engine_named(name: &str) -> Option<Engine> {
    match name {
        "pgsql" | "postgres" | "postgresql" => Some(Engine::Postgres),
        "mysql" | "mariadb" => Some(Engine::Mariadb),
        _ => None,
    }
}

/// Returns the example value of a variable, and the file that has it.
fn example(tree: &SourceTree<'_>, variable: &str) -> Option<(String, &'static str)> {
    ENV_FILES.into_iter().find_map(|file| {
        let text = read(tree, file);
        let mut lines = text.lines().rev();
        let value = lines.find_map(|line| line.strip_prefix(variable)?.strip_prefix('='))?;
        let value = value.split_whitespace().next()?.trim_matches(['"', '\'']);
        (!value.is_empty()).then(|| (value.to_owned(), file))
    })
}

fn read(tree: &SourceTree<'_>, file: &str) -> String {
    tree.text_up_to(file, MANIFEST_MAX).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use crate::fixture::{database_env, detected};

    const LARAVEL: (&str, &str) = (
        "composer.json",
        r#"{"require": {"laravel/framework": "12"}}"#,
    );

    #[test]
    fn laravel_gets_a_key_and_only_the_database_that_it_selects() {
        for (default, example, expected) in [
            ("sqlite", "DB_CONNECTION=sqlite", ""),
            (
                "sqlite",
                "DB_CONNECTION=pgsql",
                "postgres DB_CONNECTION=pgsql",
            ),
            ("mysql", "DB_CONNECTION=", "mariadb DB_CONNECTION=mysql"),
        ] {
            let config = format!("'default' => env('DB_CONNECTION', '{default}'),");
            let found = detected(&[
                LARAVEL,
                ("artisan", ""),
                ("config/database.php", &config),
                (".env.example", example),
                ("database/migrations/1.php", ""),
                ("Procfile", "web: heroku-php-apache2 public/"),
            ]);
            let env = database_env(&found);
            assert_eq!(env.split(" DB_HOST=<host>").next(), Some(expected));
            assert_eq!(found.needs.keys["APP_KEY"].length, 32);
            assert!(found.release_command.is_some());
        }
    }

    #[test]
    fn laravel_gets_a_cache_if_redis_is_a_default_driver() {
        let queue = ("config/queue.php", "'default' => env('QUEUE', 'redis'),");
        let found = detected(&[LARAVEL, ("artisan", ""), queue]);
        assert_eq!(database_env(&found), "valkey REDIS_URL=<url>");
    }

    #[test]
    fn data_directory_with_only_placeholders_is_kept() {
        let found = detected(&[
            ("index.php", ""),
            ("data/.gitignore", "config.php"),
            ("data/terms.example.html", ""),
        ]);
        assert_eq!(found.volumes[0].path, "data");
    }

    #[test]
    fn file_named_artisan_is_not_laravel() {
        let found = detected(&[("composer.json", "{}"), ("artisan", ""), ("index.php", "")]);
        assert_eq!(found.title, "PHP");
        assert!(found.needs.keys.is_empty() && found.volumes.is_empty());
    }

    #[test]
    fn symfony_gets_its_database_secret_and_migrations() {
        let composer = r#"{"require": {"symfony/framework-bundle": "7",
            "doctrine/doctrine-bundle": "3", "doctrine/doctrine-migrations-bundle": "4"}}"#;
        let env = "# DATABASE_URL=mysql://a\nDATABASE_URL=\"postgresql://a:b@c/d\"";
        let found = detected(&[
            ("composer.json", composer),
            ("public/index.php", ""),
            ("migrations/Version1.php", ""),
            (".env", env),
        ]);
        assert_eq!(database_env(&found), "postgres DATABASE_URL=<url>");
        assert!(found.needs.keys.contains_key("APP_SECRET"));
        assert!(
            found
                .release_command
                .is_some_and(|line| line.contains("doctrine"))
        );
    }
}
