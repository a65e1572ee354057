//! Recognises a directory that holds a Compose stack, and reads how that stack runs the directory's own image.

use std::path::Path;

use serde_json::Value;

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
    Some(OwnService {
        urls,
        port: port(service).filter(|_| is_default),
        mounts: mounts(service),
    })
}

/// Returns the databases to which the Compose file connects the directory's application, the main one first.
pub(super) fn databases(tree: &SourceTree<'_>) -> Vec<DatabaseNeed> {
    let text = tree.text_up_to("Dockerfile", MANIFEST_MAX);
    let service = own_service(tree, &FinalStage::parse(&text.unwrap_or_default()));
    let mut urls = service.map(|service| service.urls).unwrap_or_default();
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
    urls.iter().filter_map(need).collect()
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
    entries.filter_map(target).collect()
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
}
