//! Chooses the registry credentials for a pull: from a secret, a login file on the node, or a credential helper.
//!
//! A login file is `<data>/registry-auth/NAME.json`, and must be readable only by its owner.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bollard::auth::DockerCredentials;
use optimus_common::secret::SecretValue;
use serde::Deserialize;

use super::credential_helper;
use crate::node::container_config::RegistryAuth;

/// The registry of image references that name no host.
pub const DOCKER_HUB: &str = "docker.io";
/// Maximum file size read.
const FILE_MAX: u64 = 64 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Login {
    username: Option<String>,
    password: Option<String>,
    identity_token: Option<String>,
}

/// The registry credentials of this node.
#[derive(Debug, Clone)]
pub struct NodeLogins {
    /// The directory of the login files.
    pub dir: PathBuf,
    /// The credentials that the operator assigned to each registry host.
    pub registries: BTreeMap<String, RegistryAuth>,
}

/// Returns the credentials for pulling `image`, from the first of: `secret`, which holds `USER:PASSWORD`; the login
/// named by `auth`; the node's credentials for the registry host. The error is a user-facing message without secrets.
pub(super) async fn credentials_for(
    logins: &NodeLogins,
    image: &str,
    auth: Option<&str>,
    secret: Option<&SecretValue>,
) -> Result<Option<DockerCredentials>, String> {
    let registry = registry_of(image);
    let assigned = logins
        .registries
        .iter()
        .find(|(host, _)| canonical_host(host) == registry)
        .map(|(_, source)| source);
    let credentials = match (secret, auth, assigned) {
        (Some(secret), _, _) => Some(parse_secret(secret)?),
        (None, Some(name), _) => {
            // Otherwise a workload could have the login sent to a registry of its own.
            let login = RegistryAuth::Login(name.to_owned());
            if assigned != Some(&login) && logins.registries.values().any(|source| *source == login)
            {
                return Err(format!(
                    "registry login {name:?} is not for {registry}; see `container.registries` in the node's node.toml"
                ));
            }
            Some(read_in_background(logins, name).await?)
        }
        (None, None, Some(RegistryAuth::Login(name))) => {
            Some(read_in_background(logins, name).await?)
        }
        (None, None, Some(RegistryAuth::Helper(helper))) => {
            credential_helper::get(helper, registry).await?
        }
        (None, None, None) => None,
    };
    Ok(credentials.map(|credentials| DockerCredentials {
        serveraddress: Some(registry.to_owned()),
        ..credentials
    }))
}

fn parse_secret(secret: &SecretValue) -> Result<DockerCredentials, String> {
    let parts = secret
        .reveal()
        .trim_end_matches(['\r', '\n'])
        .split_once(':');
    let (username, password) =
        parts.ok_or("the secret in `container.auth_secret` must have the form USER:PASSWORD")?;
    Ok(DockerCredentials {
        username: Some(username.to_owned()),
        password: Some(password.to_owned()),
        ..DockerCredentials::default()
    })
}

async fn read_in_background(logins: &NodeLogins, name: &str) -> Result<DockerCredentials, String> {
    let dir = logins.dir.clone();
    let name = name.to_owned();
    tokio::task::spawn_blocking(move || read(&dir, &name))
        .await
        .map_err(|e| e.to_string())?
}

/// Reads a login file. Blocking.
fn read(dir: &Path, name: &str) -> Result<DockerCredentials, String> {
    let path = dir.join(format!("{name}.json"));
    let display_path = path.display();
    let opened = fs::OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW)
        .open(&path);
    let file =
        opened.map_err(|e| format!("cannot read registry credentials {display_path}: {e}"))?;
    let meta = file
        .metadata()
        .map_err(|e| format!("cannot read registry credentials {display_path}: {e}"))?;
    let agent_uid = rustix::process::geteuid().as_raw();
    if meta.mode() & 0o077 != 0 || (meta.uid() != agent_uid && meta.uid() != 0) {
        return Err(format!(
            "registry credentials {display_path} must be owned by the agent's user or root, and accessible only to the owner (chmod 600)"
        ));
    }
    let mut bytes = Vec::new();
    file.take(FILE_MAX)
        .read_to_end(&mut bytes)
        .map_err(|e| format!("cannot read registry credentials {display_path}: {e}"))?;
    // Do not include the parser's error, which would quote the file.
    let login: Login = serde_json::from_slice(&bytes).map_err(|e| {
        format!("registry credentials {display_path} are invalid at line {}: expected username and password, or identity_token", e.line())
    })?;
    if login.identity_token.is_none() && (login.username.is_none() || login.password.is_none()) {
        return Err(format!(
            "registry credentials {display_path} must contain username and password, or identity_token"
        ));
    }
    let Login {
        username,
        password,
        identity_token,
    } = login;
    Ok(DockerCredentials {
        username,
        password,
        identitytoken: identity_token,
        ..DockerCredentials::default()
    })
}

/// Returns the registry host of an image reference, following the engines' rules.
pub fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => canonical_host(host),
        _ => DOCKER_HUB,
    }
}

fn canonical_host(host: &str) -> &str {
    if host == "index.docker.io" {
        DOCKER_HUB
    } else {
        host
    }
}

/// Splits a reference into repository and tag (or digest). The tag defaults to `latest`, because a pull without one
/// fetches every tag.
pub fn repository_and_tag(image: &str) -> (&str, &str) {
    if let Some((repository, digest)) = image.split_once('@') {
        return (repository, digest);
    }
    match image.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (image, "latest"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn references_are_parsed_like_engines_do() {
        for (image, registry, repository, tag) in [
            ("nginx", "docker.io", "nginx", "latest"),
            ("shop/web:1.2", "docker.io", "shop/web", "1.2"),
            ("localhost/web", "localhost", "localhost/web", "latest"),
            ("host:5000/web", "host:5000", "host:5000/web", "latest"),
            ("host:5000/a/web:2", "host:5000", "host:5000/a/web", "2"),
            (
                "r.example/web@sha256:00",
                "r.example",
                "r.example/web",
                "sha256:00",
            ),
            (
                "r.example/web:1@sha256:00",
                "r.example",
                "r.example/web:1",
                "sha256:00",
            ),
        ] {
            assert_eq!(
                (registry_of(image), repository_and_tag(image)),
                (registry, (repository, tag)),
                "{image}"
            );
        }
    }

    #[tokio::test]
    async fn credentials_come_from_the_secret_the_named_login_or_the_registry_host() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["hub", "other"] {
            let path = dir.path().join(format!("{name}.json"));
            fs::write(&path, format!(r#"{{"username":"u","password":"{name}"}}"#)).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        }
        let registries = BTreeMap::from([(
            "index.docker.io".to_owned(),
            RegistryAuth::Login("hub".into()),
        )]);
        let logins = NodeLogins {
            dir: dir.path().to_owned(),
            registries,
        };
        let password = async |image: &str, auth: Option<&str>, secret: Option<&str>| {
            let secret = secret.map(|text| SecretValue::new(text.to_owned()).unwrap());
            credentials_for(&logins, image, auth, secret.as_ref())
                .await
                .map(|found| found.and_then(|login| login.password))
        };
        assert_eq!(
            password("nginx", None, None).await.unwrap().as_deref(),
            Some("hub")
        );
        assert_eq!(
            password("nginx", Some("other"), None)
                .await
                .unwrap()
                .as_deref(),
            Some("other")
        );
        assert_eq!(
            password("nginx", None, Some("u:a:b\n"))
                .await
                .unwrap()
                .as_deref(),
            Some("a:b")
        );
        assert_eq!(password("r.example/web", None, None).await, Ok(None));
        assert!(
            password("r.example/web", Some("hub"), None)
                .await
                .unwrap_err()
                .contains("is not for r.example")
        );
        let error = password("nginx", None, Some("hunter2")).await.unwrap_err();
        assert!(
            error.contains("USER:PASSWORD") && !error.contains("hunter2"),
            "{error}"
        );
    }

    #[test]
    fn login_readable_by_others_is_rejected_and_errors_never_quote_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("company.json");
        assert!(
            read(dir.path(), "company")
                .unwrap_err()
                .contains("company.json")
        );
        fs::write(&path, r#"{"username":"u","password":"hunter2"}"#).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(
            read(dir.path(), "company")
                .unwrap_err()
                .contains("chmod 600")
        );
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let login = read(dir.path(), "company").unwrap();
        assert_eq!(login.password.as_deref(), Some("hunter2"));
        for bad in [
            r#"{"username":"u","pass":"hunter2"}"#,
            r#"{"username":"hunter2"}"#,
            "hunter2",
        ] {
            fs::write(&path, bad).unwrap();
            assert!(
                !read(dir.path(), "company").unwrap_err().contains("hunter2"),
                "{bad}"
            );
        }
    }
}
