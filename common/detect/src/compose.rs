//! Recognises a directory that holds a Compose stack, and reads how that stack runs the directory's own image.

use std::path::Path;

use optimus_common::spec::database::Engine;
use serde_json::{Map, Value};

use super::final_stage::FinalStage;
use super::needs::DatabaseNeed;
use super::tree::{MANIFEST_MAX, SourceTree};
use super::variables;

pub(super) const COMPOSE_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
];

/// Returns whether the directory is deployed with Compose if detection fails. Detection that rests on weak evidence must
/// not replace such a stack.
pub(super) fn has_compose_file(tree: &SourceTree<'_>) -> bool {
    tree.first(&COMPOSE_FILES).is_some()
}

/// The settings of the Compose service that runs the directory's application.
pub(super) struct OwnService {
    /// The first published port, inside the container.
    pub port: Option<u16>,
    /// The writable mount points that have a source.
    pub mounts: Vec<String>,
    /// The variables whose values are URLs of other services, and those URLs.
    urls: Vec<(String, String)>,
    /// The mount points of a published image's named volumes that are inside its working directory.
    pub named_volumes: Vec<String>,
    /// The SQL database whose address a published image gets in separate variables.
    database: Option<DatabaseNeed>,
}

/// Returns the service that builds the directory, or that runs a published image of it.
pub(super) fn own_service(tree: &SourceTree<'_>, image: &FinalStage) -> Option<OwnService> {
    let text = tree.text_up_to(tree.first(&COMPOSE_FILES)?, MANIFEST_MAX)?;
    let documents = super::yaml::parse(&text).ok()?;
    let services = documents.first()?["services"].as_object()?;
    let builds_root = |service: &&Value| {
        let build = &service["build"];
        let context = (build.as_str().or(build["context"].as_str())).unwrap_or(".");
        let file = build["dockerfile"].as_str().unwrap_or("Dockerfile");
        !build.is_null()
            && matches!(context, "." | "./")
            && file.trim_start_matches("./") == "Dockerfile"
    };
    let dir = image.dir.as_ref().filter(|dir| *dir != "/");
    let mounts_own_path = |service: &&Value| {
        let is_own = |target: &String| {
            let mut named = (image.volumes.iter())
                .chain(&image.command)
                .chain(image.env.values());
            dir.is_some_and(|dir| Path::new(target).starts_with(dir))
                // Databases and caches keep their files at `/data` too.
                || (named.any(|path| path == target) && target != "/data")
        };
        service["build"].is_null() && mounts(service).iter().any(is_own)
    };
    let mut own = Vec::from_iter(services.values().filter(builds_root));
    if own.is_empty() {
        own.extend(services.values().filter(mounts_own_path));
    }
    let service = own.iter().min_by_key(|service| port(service).is_none())?;
    // With another command, the service may be a development server on another port.
    let is_default = service["command"].is_null() && service["build"]["target"].is_null();
    let mut urls = environment(service);
    urls.retain(|(_, url)| {
        let address = url.split_once("://").map_or("", |(_, rest)| rest);
        let address = address.rsplit('@').next().unwrap_or_default();
        (address.split([':', '/']).next()).is_some_and(|host| services.contains_key(host))
    });
    // A service that builds the directory is often for development, with volumes for its dependencies.
    let is_published = service["build"].is_null();
    let mut named_volumes = mounts_from(service, |source| !source.contains(['/', '.', '$', '~']));
    named_volumes
        .retain(|path| is_published && dir.is_some_and(|dir| Path::new(path).starts_with(dir)));
    Some(OwnService {
        urls,
        named_volumes,
        database: database_from_parts(service, services).filter(|_| is_published),
        port: port(service).filter(|_| is_default),
        mounts: mounts(service),
    })
}

/// Returns the databases to which the Compose file connects the directory's application, the main one first.
pub(super) fn databases(tree: &SourceTree<'_>) -> Vec<DatabaseNeed> {
    let text = tree.text_up_to("Dockerfile", MANIFEST_MAX);
    let service = own_service(tree, &FinalStage::parse(&text.unwrap_or_default()));
    let Some(OwnService {
        mut urls, database, ..
    }) = service
    else {
        return vec![];
    };
    urls.retain(|(name, _)| variables::is_valid(name) && !name.contains("TEST"));
    urls.sort_by_key(|(name, _)| name != "DATABASE_URL");
    let need = |(name, url): &(String, String)| {
        let value = variables::database_url(url);
        let env = [(name.as_str(), value.as_str())];
        let because = format!("the Compose file sets {name}");
        Some(DatabaseNeed::new(
            variables::database_engine(url)?,
            &env,
            because,
        ))
    };
    urls.iter().filter_map(need).chain(database).collect()
}

/// Returns the SQL database that a variable such as `DB_HOST` names, if the service also gets its name and login.
fn database_from_parts(service: &Value, services: &Map<String, Value>) -> Option<DatabaseNeed> {
    // A reference such as `${NAME:-default}` stands for its default.
    let unset = FinalStage::default();
    let mut entries = environment(service);
    entries.retain(|(name, _)| variables::is_valid(name) && !name.contains("TEST"));
    for (_, value) in &mut entries {
        *value = unset.expand(value);
    }
    let (prefix, engine) = entries.iter().find_map(|(name, host)| {
        let prefix = name.strip_suffix("HOST")?;
        let image = services.get(host)?["image"].as_str()?;
        let engine = match image.rsplit('/').next()?.split([':', '@']).next()? {
            "postgres" | "postgresql" => Engine::Postgres,
            "mysql" | "mariadb" => Engine::Mariadb,
            _ => return None,
        };
        Some((prefix, engine))
    })?;
    let find = |endings: &str| {
        entries.iter().find(|(name, _)| {
            let mut endings = endings.split(' ');
            endings.any(|ending| name.strip_prefix(prefix) == Some(ending))
        })
    };
    let mut env = Vec::new();
    for (part, endings) in variables::PARTS {
        match find(endings) {
            Some((name, _)) => env.push((name.as_str(), part)),
            None if part == "<port>" => {}
            None => return None,
        }
    }
    // Without the value that selects the engine, the application could ignore the database and write to a file.
    for (name, value) in variables::SELECTORS.split(' ').filter_map(find) {
        if value.contains(['$', '<', '>', '{']) {
            return None;
        }
        env.push((name.as_str(), value.as_str()));
    }
    let because = format!("the Compose file sets {prefix}HOST");
    Some(DatabaseNeed::new(engine, &env, because))
}

fn environment(service: &Value) -> Vec<(String, String)> {
    let entries = &service["environment"];
    let listed = entries.as_array().into_iter().flatten();
    let listed = listed.filter_map(|entry| entry.as_str()?.split_once('='));
    let mapped = entries.as_object().into_iter().flatten();
    let mapped = mapped.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    listed.chain(mapped).map(owned).collect()
}

fn port(service: &Value) -> Option<u16> {
    let entry = &service["ports"][0];
    let text = entry.as_str().or(entry["target"].as_str())?;
    let port = text.rsplit(':').next()?.trim_end_matches("/tcp");
    port.parse().ok().filter(|port| *port > 0)
}

fn mounts(service: &Value) -> Vec<String> {
    mounts_from(service, |_| true)
}

/// Returns the writable mount points whose source is accepted.
fn mounts_from(service: &Value, accepts: fn(&str) -> bool) -> Vec<String> {
    let is_accepted = |entry: &&Value| {
        let text = entry.as_str().or(entry["source"].as_str());
        text.and_then(|text| text.split(':').next())
            .is_some_and(accepts)
    };
    let target = |entry: &Value| {
        let target = match entry.as_str() {
            Some(text) if text.ends_with(":ro") => return None,
            Some(text) => text
                .split_once(':')?
                .1
                .rsplit(':')
                .find(|part| part.starts_with('/'))?,
            None if entry["read_only"] == "true" || entry["source"].is_null() => return None,
            None => entry["target"].as_str()?,
        };
        Some(target.trim_end_matches('/').to_owned())
    };
    let entries = service["volumes"].as_array().into_iter().flatten();
    entries.filter(is_accepted).filter_map(target).collect()
}

#[cfg(test)]
mod tests {
    use crate::node::tests::detected;

    #[test]
    fn application_gets_the_databases_that_its_service_is_connected_to() {
        for (url, expected) in [
            ("postgres://shop@db/shop", 1),
            ("postgres://db.example/shop", 0),
        ] {
            let text = format!(
                "services:\n  db:\n    image: postgres\n  web:\n    build: .\n    environment: ['STORE={url}']\n"
            );
            let found = detected(&[("Dockerfile", "FROM a"), ("compose.yaml", &text)], true);
            assert_eq!(found.databases.len(), expected, "{url}");
        }
    }

    #[test]
    fn published_image_gets_its_database_and_its_named_volumes() {
        let dockerfile = "ARG KIND=git\nFROM a AS base_git\nWORKDIR /opt/wiki\nFROM base_${KIND}\n";
        let text = "services:\n  store:\n    image: postgres:17\n  app:\n    image: example/wiki\n    \
            volumes: ['state:/opt/wiki/var', 'css:/opt/wiki/static', './themes:/opt/wiki/themes']\n    \
            environment: ['DB_HOST=store', 'DB_NAME=a', 'DB_USER=b', 'DB_PASS=c', 'DB_TYPE=postgres']\n";
        let found = detected(&[("Dockerfile", dockerfile), ("compose.yaml", text)], true);
        assert_eq!(
            found.databases[0].summary(),
            "postgres 17, in DB_HOST, DB_NAME, DB_USER, DB_PASS, DB_TYPE"
        );
        assert_eq!(found.databases[0].env[4].1, "postgres");
        let paths = Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str()));
        assert_eq!(paths, ["/opt/wiki/var"]);
    }
}
