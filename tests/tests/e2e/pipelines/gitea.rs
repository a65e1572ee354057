//! A real Gitea with the private repository `owner/shop`, and a working copy to push from.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use optimus_tests::harness::{CliOutput, free_tcp_port, send_signal, wait_for};
use serde_json::{Value, json};

use super::git_host::GitHost;

/// The UID and GID of `nobody`. Gitea does not run as root.
const NOBODY: u32 = 65534;
/// Lines of Gitea's log shown when a test fails.
const LOG_TAIL: usize = 30;

/// A Gitea account.
pub struct User {
    name: &'static str,
    pub token: String,
}

pub struct Gitea {
    dir: tempfile::TempDir,
    address: SocketAddr,
    child: Option<Child>,
    pub owner: User,
}

/// Returns the executable that `scripts/setup test` installs.
pub(crate) fn installed_gitea() -> PathBuf {
    let gitea = PathBuf::from("/opt/optimus-test/gitea/installs/gitea/bin/gitea");
    assert!(gitea.exists(), "Gitea is missing; run `scripts/setup test`");
    gitea
}

impl Gitea {
    /// Starts Gitea at `ip`. It may send webhooks only within that /24 network, and trusts only `ca_pem`.
    pub fn start(ip: Ipv4Addr, ca_pem: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let address = SocketAddr::from((ip, free_tcp_port()));
        fs::set_permissions(root, fs::Permissions::from_mode(0o755)).unwrap();
        // The installation directory is closed to `nobody`.
        let installed = installed_gitea();
        let program = root.join("gitea");
        fs::hard_link(&installed, &program)
            .or_else(|_| fs::copy(&installed, &program).map(drop))
            .unwrap();
        let data = root.join("data");
        let config = root.join("data/app.ini");
        fs::create_dir(&data).unwrap();
        let settings = include_str!("gitea.ini")
            .replace("{data}", data.to_str().unwrap())
            .replace("{ip}", &ip.to_string());
        fs::write(
            &config,
            settings.replace("{port}", &address.port().to_string()),
        )
        .unwrap();
        fs::write(root.join("ca.pem"), ca_pem).unwrap();
        for path in [&data, &config] {
            chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        fs::create_dir(root.join("work")).unwrap();

        let mut gitea = Gitea {
            dir,
            address,
            child: None,
            owner: User {
                name: "owner",
                token: String::new(),
            },
        };
        CliOutput::from_output(gitea.command().arg("migrate").output().unwrap()).expect(0);
        gitea.owner = gitea.create_user("owner");
        gitea.restart();
        gitea.call(
            &gitea.owner,
            "POST",
            "/user/repos",
            &json!({ "name": "shop", "private": true, "default_branch": "main" }),
        );
        gitea.git(&["init", "--quiet", "--initial-branch=main"]);
        gitea
    }

    fn command(&self) -> Command {
        let root = self.dir.path();
        let mut command = Command::new(root.join("gitea"));
        command
            .arg("--config")
            .arg(root.join("data/app.ini"))
            .current_dir(root)
            .uid(NOBODY)
            .gid(NOBODY)
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("USER", "nobody");
        command
            .env("HOME", root.join("data"))
            .env("SSL_CERT_FILE", root.join("ca.pem"));
        command
    }

    fn create_user(&self, name: &'static str) -> User {
        let mut command = self.command();
        command.args([
            "admin",
            "user",
            "create",
            "--username",
            name,
            "--email",
            &format!("{name}@example.test"),
        ]);
        command.args([
            "--password",
            "test-password",
            "--must-change-password=false",
            "--access-token",
            "--access-token-scopes",
            "all",
        ]);
        let printed = CliOutput::from_output(command.output().unwrap())
            .expect(0)
            .stdout;
        User {
            name,
            token: printed.split_whitespace().last().unwrap().to_owned(),
        }
    }

    /// Starts the server process and waits until it answers.
    pub fn restart(&mut self) {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("log"))
            .unwrap();
        self.child = Some(
            self.command()
                .arg("web")
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .unwrap(),
        );
        wait_for("Gitea to answer", || {
            assert!(
                self.child.as_mut().unwrap().try_wait().unwrap().is_none(),
                "Gitea exited"
            );
            std::net::TcpStream::connect(self.address).ok()
        });
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal to the server process.
    pub fn signal(&self, signal: i32) {
        send_signal(self.child.as_ref().unwrap().id() as i32, signal);
    }

    /// The clone URL of `owner/shop`, without credentials.
    pub fn url(&self) -> String {
        format!("http://{}/owner/shop.git", self.address)
    }

    /// Sends an API request, and returns the response body or a description of the error status.
    fn try_call(
        &self,
        user: &User,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<Value, String> {
        let mut curl = Command::new("curl");
        curl.args([
            "--disable",
            "--silent",
            "--show-error",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--max-time",
            "120",
        ]);
        curl.args([
            "--request",
            method,
            "--header",
            &format!("Authorization: token {}", user.token),
        ]);
        if !body.is_null() {
            curl.args([
                "--header",
                "Content-Type: application/json",
                "--data-binary",
                &body.to_string(),
            ]);
        }
        let output = CliOutput::from_output(
            curl.arg(format!("http://{}/api/v1{path}", self.address))
                .output()
                .unwrap(),
        );
        if output.code != 0 {
            return Err(format!("{method} {path}: {}", output.all()));
        }
        Ok(if output.stdout.trim().is_empty() {
            Value::Null
        } else {
            output.json()
        })
    }

    fn call(&self, user: &User, method: &str, path: &str, body: &Value) -> Value {
        self.try_call(user, method, path, body)
            .unwrap_or_else(|error| panic!("Gitea rejected {error}"))
    }

    /// Reads an API path below `/repos/owner/shop`.
    pub fn get(&self, path: &str) -> Value {
        self.call(
            &self.owner,
            "GET",
            &format!("/repos/owner/shop{path}"),
            &Value::Null,
        )
    }

    /// Force-pushes the working copy's head to a branch of the user's own `shop`.
    pub fn push_as(&self, User { name, token }: &User, branch: &str) {
        let url = format!("http://{name}:{token}@{}/{name}/shop.git", self.address);
        self.git(&[
            "push",
            "--quiet",
            "--force",
            &url,
            &format!("HEAD:refs/heads/{branch}"),
        ]);
    }

    /// Creates a user who may only read the repository, with a fork of it.
    pub fn fork(&self) -> User {
        let guest = self.create_user("guest");
        self.call(
            &self.owner,
            "PUT",
            "/repos/owner/shop/collaborators/guest",
            &json!({ "permission": "read" }),
        );
        self.call(&guest, "POST", "/repos/owner/shop/forks", &json!({}));
        guest
    }

    /// Opens a pull request to `main` from a branch of the user's own `shop`, and returns its number.
    pub fn open_pull_request(&self, user: &User, branch: &str) -> u64 {
        let head = if user.name == self.owner.name {
            branch.to_owned()
        } else {
            format!("{}:{branch}", user.name)
        };
        let request = json!({ "head": head, "base": "main", "title": "Change the version" });
        // Gitea records a pushed branch asynchronously.
        self.call_until_accepted(user, "/repos/owner/shop/pulls", &request)["number"]
            .as_u64()
            .unwrap()
    }

    pub fn merge(&self, number: u64) {
        // Gitea refuses to merge while it checks for conflicts.
        self.call_until_accepted(
            &self.owner,
            &format!("/repos/owner/shop/pulls/{number}/merge"),
            &json!({ "Do": "merge" }),
        );
    }

    pub fn close(&self, number: u64) {
        self.call(
            &self.owner,
            "PATCH",
            &format!("/repos/owner/shop/pulls/{number}"),
            &json!({ "state": "closed" }),
        );
    }

    fn call_until_accepted(&self, user: &User, path: &str, body: &Value) -> Value {
        let attempt = || {
            self.try_call(user, "POST", path, body)
                .inspect_err(|error| eprintln!("{error}"))
                .ok()
        };
        wait_for(&format!("Gitea to accept {path}"), attempt)
    }

    /// Waits until a commit's combined status is `state`, and returns the latest status of each context.
    pub fn wait_for_status(&self, commit: &str, state: &str) -> Vec<Value> {
        let mut last = Value::Null;
        wait_for(
            &format!("commit {commit} to have the status {state}"),
            || {
                let combined = self.get(&format!("/commits/{commit}/status"));
                if combined["statuses"] != last {
                    last = combined["statuses"].clone();
                    eprintln!(
                        "status of {commit}: {} {}",
                        combined["state"], last[0]["description"]
                    );
                }
                combined["statuses"]
                    .as_array()
                    .filter(|statuses| !statuses.is_empty() && combined["state"] == state)
                    .cloned()
            },
        )
    }
}

impl GitHost for Gitea {
    fn working_copy(&self) -> PathBuf {
        self.dir.path().join("work")
    }

    fn push(&self, branch: &str) {
        self.push_as(&self.owner, branch);
    }
}

impl Drop for Gitea {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "---- Gitea (last lines)\n{}",
                lines[lines.len().saturating_sub(LOG_TAIL)..].join("\n")
            );
        }
    }
}
