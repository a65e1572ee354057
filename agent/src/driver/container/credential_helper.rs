//! Runs a Docker credential helper, such as `docker-credential-ecr-login`, to get short-lived registry credentials.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use bollard::auth::DockerCredentials;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::engine::shorten;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes read from each output stream.
const OUTPUT_MAX: u64 = 64 << 10;
/// The message with which a helper reports that it has no credentials for a registry.
const NOT_FOUND: &str = "credentials not found in native keychain";
/// The user name that marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";
/// The key under which `docker login` stores the credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Reply {
    username: String,
    secret: String,
}

/// Returns the helper's credentials for a registry host, or `None` if it has none. The error is a user-facing message.
pub async fn get(helper: &str, registry: &str) -> Result<Option<DockerCredentials>, String> {
    let program = if helper.starts_with('/') {
        helper.to_owned()
    } else {
        format!("docker-credential-{helper}")
    };
    let failed = |why: String| format!("credential helper {program} failed for {registry}: {why}");
    let key = if registry == super::login::DOCKER_HUB {
        DOCKER_HUB_KEY
    } else {
        registry
    };
    let (succeeded, stdout, stderr) = match tokio::time::timeout(TIMEOUT, run(&program, key)).await
    {
        Ok(output) => output.map_err(|error| failed(error.to_string()))?,
        Err(_) => return Err(failed(format!("timed out after {TIMEOUT:?}"))),
    };
    if !succeeded {
        if stdout.trim() == NOT_FOUND {
            return Ok(None);
        }
        // The message reaches the workload's users, who must not see what a helper prints about the node's account.
        tracing::warn!(
            program,
            registry,
            stdout = shorten(&stdout),
            stderr = shorten(&stderr),
            "a credential helper failed"
        );
        return Err(failed("its output is in the agent's log".to_owned()));
    }
    // Do not include the parser's error, which could quote the secret.
    let Reply { username, secret } = serde_json::from_str(&stdout)
        .map_err(|_| failed("expected JSON with Username and Secret".to_owned()))?;
    Ok(Some(match username.as_str() {
        TOKEN_USER => DockerCredentials {
            identitytoken: Some(secret),
            ..DockerCredentials::default()
        },
        _ => DockerCredentials {
            username: Some(username),
            password: Some(secret),
            ..DockerCredentials::default()
        },
    }))
}

/// Runs the helper's `get` command. Returns whether it succeeded, its stdout and its stderr.
async fn run(program: &str, key: &str) -> io::Result<(bool, String, String)> {
    let mut command = tokio::process::Command::new(program);
    command
        .arg("get")
        .env_remove(crate::systemd::NOTIFY_SOCKET_ENV)
        .kill_on_drop(true);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(key.as_bytes()).await; // a helper may exit without reading, and its status then decides
    }
    let (stdout, stderr) = tokio::try_join!(
        read_text(child.stdout.take()),
        read_text(child.stderr.take())
    )?;
    Ok((child.wait().await?.success(), stdout, stderr))
}

async fn read_text(stream: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        stream.take(OUTPUT_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const HELPER: &str = r#"#!/bin/sh
[ "$1" = get ] || exit 0
case $(cat) in
    r.example) echo '{"ServerURL":"r.example","Username":"u","Secret":"hunter2"}' ;;
    https://index.docker.io/v1/) echo '{"Username":"<token>","Secret":"t0ken"}' ;;
    garbled.example) echo '"hunter2"' ;;
    broken.example) echo hunter2 >&2; exit 1 ;;
    *) echo credentials not found in native keychain; exit 1 ;;
esac
"#;

    #[tokio::test]
    async fn helper_replies_are_parsed_and_errors_never_quote_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("helper");
        std::fs::write(&path, HELPER).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        optimus_test_support::wait_until_executable(&path);
        let helper = path.to_str().unwrap();
        assert_eq!(
            get(helper, "r.example")
                .await
                .unwrap()
                .unwrap()
                .password
                .as_deref(),
            Some("hunter2")
        );
        assert_eq!(
            get(helper, "docker.io")
                .await
                .unwrap()
                .unwrap()
                .identitytoken
                .as_deref(),
            Some("t0ken")
        );
        assert!(get(helper, "other.example").await.unwrap().is_none());
        for registry in ["garbled.example", "broken.example"] {
            let error = get(helper, registry).await.unwrap_err();
            assert!(
                error.contains(registry) && !error.contains("hunter2"),
                "{error}"
            );
        }
        assert!(
            get("not-installed", "r.example")
                .await
                .unwrap_err()
                .contains("docker-credential-not-installed")
        );
    }
}
