//! A stand-in for a Gitea server with one repository, `acme/shop`, whose default branch is `trunk`.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::sha;

#[derive(Default)]
pub struct HostState {
    /// If set, requests from `git` get no response.
    pub stalls_git: bool,
    /// If set, every request fails with 503.
    pub is_down: bool,
    /// The configuration of the registered webhook.
    pub hook: Option<Value>,
    pub rejects_hooks: bool,
    pub pull_request: Value,
    /// Whether any request had an `Authorization` header.
    pub saw_credentials: bool,
    /// A real repository, which `git` can fetch.
    repository: Option<tempfile::TempDir>,
}

pub struct GitHost {
    pub origin: String,
    state: Arc<Mutex<HostState>>,
}

impl GitHost {
    pub async fn start() -> Self {
        // Install the crypto provider, as `optimus` does at startup.
        optimus_host::tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = GitHost {
            origin: format!("http://{}", listener.local_addr().unwrap()),
            state: Arc::default(),
        };
        let state = host.state.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = state.clone();
                let service =
                    hyper::service::service_fn(move |request| handle(state.clone(), request));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        host
    }

    /// Starts a host whose repository has one commit, with this project file.
    pub async fn with_project_file(text: &str) -> Self {
        let host = Self::start().await;
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("optimus.toml"), text).unwrap();
        for command in [
            "init --initial-branch=trunk",
            "add optimus.toml",
            "-c user.name=ana -c user.email=ana@example.test commit --message=Start",
        ] {
            run_git(dir.path(), command, b"");
        }
        host.state().repository = Some(dir);
        host
    }

    pub fn url(&self) -> String {
        format!("{}/acme/shop.git", self.origin)
    }

    pub fn state(&self) -> MutexGuard<'_, HostState> {
        self.state.lock()
    }
}

async fn handle(
    state: Arc<Mutex<HostState>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let is_git = parts.uri.path() == "/acme/shop.git/info/refs";
    let stalls = is_git && state.lock().stalls_git;
    if stalls {
        std::future::pending::<()>().await;
    }
    let mut state = state.lock();
    state.saw_credentials |= parts.headers.contains_key("authorization");
    if let Some(dir) = &state.repository
        && parts.uri.path().starts_with("/acme/shop.git/")
    {
        return Ok(upload_pack(dir.path(), is_git, &body));
    }
    let (status, text) = match (
        parts.method.as_str(),
        parts
            .uri
            .path()
            .trim_start_matches("/api/v1/repos/acme/shop/"),
    ) {
        _ if state.is_down => (503, String::new()),
        _ if is_git => (200, advertised_refs()),
        ("GET", "/api/v1/version") => (200, json!({"version": "1.24.0"}).to_string()),
        ("GET", "/api/v1/user/repos") => (
            200,
            json!([{"full_name": "acme/shop"}, {"full_name": "acme/payroll"}]).to_string(),
        ),
        ("GET", "pulls/5") => (200, state.pull_request.to_string()),
        ("GET", "hooks") => (200, "[]".to_owned()),
        ("POST", "hooks") if state.rejects_hooks => (403, String::new()),
        ("POST", "hooks") => {
            state.hook = Some(serde_json::from_slice::<Value>(&body).unwrap()["config"].clone());
            (201, json!({"id": 7}).to_string())
        }
        ("DELETE", "hooks/7") => {
            state.hook = None;
            (204, String::new())
        }
        _ => (404, String::new()),
    };
    let content_type = if is_git {
        "application/x-git-upload-pack-advertisement"
    } else {
        "application/json"
    };
    Ok(Response::builder()
        .status(status)
        .header("content-type", content_type)
        .body(Full::new(Bytes::from(text)))
        .unwrap())
}

/// Answers a request of git's smart HTTP protocol.
fn upload_pack(dir: &Path, lists_refs: bool, body: &[u8]) -> Response<Full<Bytes>> {
    let (kind, command) = match lists_refs {
        true => (
            "advertisement",
            "upload-pack --stateless-rpc --advertise-refs .",
        ),
        false => ("result", "upload-pack --stateless-rpc ."),
    };
    Response::builder()
        .header(
            "content-type",
            format!("application/x-git-upload-pack-{kind}"),
        )
        .body(Full::new(run_git(dir, command, body).into()))
        .unwrap()
}

fn run_git(dir: &Path, command: &str, input: &[u8]) -> Vec<u8> {
    let mut child = Command::new("git")
        .args(command.split(' '))
        .current_dir(dir)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .envs([("GIT_CONFIG_NOSYSTEM", "1"), ("GIT_PROTOCOL", "version=2")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("git must be installed");
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "git {command}");
    output.stdout
}

/// Returns the list of refs in git's smart HTTP protocol.
fn advertised_refs() -> String {
    let packet = |line: String| format!("{:04x}{line}\n", line.len() + 5);
    let service = packet("# service=git-upload-pack".to_owned());
    let head = packet(format!("{} HEAD\0symref=HEAD:refs/heads/trunk", sha('a')));
    let branch = packet(format!("{} refs/heads/trunk", sha('a')));
    format!("{service}0000{head}{branch}0000")
}
