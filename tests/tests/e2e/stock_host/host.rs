//! Runs `optimus dev` in a minimal root file system, whose network has only a mirror of the package registries.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use optimus_tests::harness::{CliOutput, Sandbox, repo_root, wait_for};
use optimus_tests::netns::Network;
use serde_json::Value;

/// Created by `scripts/setup stock-host`.
const STOCK: &str = "/opt/optimus-test/stock-host";
const INGRESS_PORT: u16 = 7680;
/// The hosts of the network. The mirror has its own, because a build may not connect to its node.
const NODE: usize = 0;
const MIRROR: usize = 1;

/// Returns the root file system of a release, such as `trixie`.
pub fn root_of(suite: &str) -> PathBuf {
    Path::new(STOCK).join("roots").join(suite)
}

/// Returns the directory of the mirror's certificates and packages.
pub fn mirror() -> PathBuf {
    Path::new(STOCK).join("mirror")
}

pub struct StockHost {
    /// Its `optimus` commands run in the root, where its directory has the same path.
    pub sandbox: Sandbox,
    _network: Network,
}

impl StockHost {
    pub fn start(suite: &str) -> StockHost {
        let root = root_of(suite);
        assert!(
            root.is_dir(),
            "{} is missing; run scripts/setup",
            root.display()
        );
        let network = Network::new(2).unwrap();
        let mut sandbox = Sandbox::new();
        let scripts = repo_root().join("tests/tests/e2e/stock_host");
        let mirror = mirror();
        let address = network.address(MIRROR).to_string();

        let mut serve = network.command(MIRROR, Path::new("python3"));
        serve
            .arg(scripts.join("mirror.py"))
            .arg(&mirror)
            .arg(&address);
        start_until(&mut sandbox, "mirror", serve, "listening");

        let mut boot = network.command_with_cgroups(NODE, Path::new("unshare"));
        boot.arg("--mount")
            .args([&scripts.join("boot"), &root, &mirror])
            .arg(&address)
            .args([&sandbox.bin, sandbox.dir.path()]);
        let pid = start_until(&mut sandbox, "boot", boot, "booted");

        // The harness turns downloads off, and passes on the PATH of the tests.
        let enter = format!(
            "#!/bin/sh\nexec nsenter --target {pid} --mount --net /usr/bin/env --unset OPTIMUS_FETCH_TOOLCHAINS \
             PATH=/usr/sbin:/usr/bin \"${{0##*/}}\" \"$@\"\n"
        );
        sandbox.bin = sandbox.project("enter", &[]);
        for program in ["optimus", "curl", "sh"] {
            let wrapper = sandbox.bin.join(program);
            fs::write(&wrapper, &enter).unwrap();
            fs::set_permissions(wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        }
        sandbox.dev(&["--http-listen", &format!("127.0.0.1:{INGRESS_PORT}")]);
        StockHost {
            sandbox,
            _network: network,
        }
    }

    /// Runs `curl` or `sh` in the root.
    pub fn run(&self, program: &str, args: &[&str]) -> CliOutput {
        let mut command = Command::new(self.sandbox.bin.join(program));
        command
            .args(args)
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        CliOutput::from_output(command.output().unwrap())
    }

    /// Deploys a directory of the sandbox.
    pub fn deploy(&self, project: &str) {
        let dir = self.sandbox.path(project);
        let output = self.sandbox.run(&["deploy", dir.to_str().unwrap()]);
        eprint!("{}", output.expect(0).all());
    }

    /// Requests a path of a project's service through the ingress, and returns the body.
    #[track_caller]
    pub fn request(&self, project: &str, service: &str, path: &str, options: &[&str]) -> String {
        let url = format!("http://{service}.dev.{project}.localhost:{INGRESS_PORT}{path}");
        let args = ["--silent", "--show-error", "--fail-with-body", &url];
        self.run("curl", &[&args, options].concat())
            .expect(0)
            .stdout
    }

    /// Returns what the current release of a service records about its build.
    pub fn provenance(&self, project: &str, service: &str) -> Value {
        let path = format!("/v1/projects/{project}/envs/dev/workloads/{service}");
        self.sandbox.run(&["api", &path]).expect(0).json()["spec"]["build"]["made"].take()
    }

    /// Runs a query in the database `db` of a project.
    pub fn query(&self, project: &str, sql: &str) -> String {
        let db = format!("{project}/dev/db");
        let output = self.sandbox.run(&["db", "shell", &db, "--", "-qAtc", sql]);
        output.expect(0).stdout.trim().to_owned()
    }
}

/// Starts a process, waits until it prints `message`, and returns its pid.
fn start_until(sandbox: &mut Sandbox, name: &str, command: Command, message: &str) -> u32 {
    let index = sandbox.start_command(name, command);
    let process = sandbox.process(index);
    wait_for(&format!("{name} to print `{message}`"), || {
        assert!(process.is_running(), "{name} has exited");
        process.output().contains(message).then(|| process.pid())
    })
}
