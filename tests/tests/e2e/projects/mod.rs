//! Deploys projects that the frameworks' own generators create, or that come from their packages. Each is used,
//! changed and rolled back, and must keep its data.
//!
//! `projects.toml` is the table. `step` describes the functions of the scripts that create and use the projects.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use optimus_tests::harness::{CliOutput, Sandbox, free_tcp_port, repo_root};
use serde::Deserialize;

use crate::builds::node_config;
use crate::databases::INSTALLS;
use crate::support::cache_dir;

/// `scripts/setup` installs Python 3.13 and Node.js 24 here.
const RUNTIMES: &str = "/opt/optimus-test/runtimes/installs";
const WHEELS: &str = "/opt/optimus-test/projects/wheels";
const CHANGED_TEXT: &str = "Changed in the second deploy";
const FURTHER_LINES_MAX: usize = 8;

/// A row of the table, which documents the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Project {
    method: Method,
    further_lines: usize,
    file: PathBuf,
    text: String,
    #[serde(default)]
    offline: bool,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Method {
    Bare,
    Init,
}

fn fixture(name: &str) -> PathBuf {
    repo_root().join("tests/tests/e2e/projects").join(name)
}

fn table() -> BTreeMap<String, Project> {
    toml::from_str(&fs::read_to_string(fixture("projects.toml")).unwrap()).unwrap()
}

/// A project's directory, and the cluster to which it is deployed.
struct Workspace {
    name: &'static str,
    sandbox: Sandbox,
    dir: PathBuf,
    /// Empty until the first deploy.
    url: String,
    started: Instant,
}

impl Workspace {
    fn start(name: &'static str, project: &Project) -> Workspace {
        let mut sandbox = Sandbox::new();
        let mut config: toml::Table = node_config(&sandbox, |_| {}).parse().unwrap();
        let toolchains = toml::toml! { dirs = [RUNTIMES, INSTALLS] };
        config.insert("toolchains".into(), toolchains.into());
        let env = config["build"]["env"].as_table_mut().unwrap();
        env.insert("NEXT_TELEMETRY_DISABLED".into(), "1".into());
        if project.offline {
            env.insert("PIP_NO_INDEX".into(), "1".into());
            env.insert("PIP_FIND_LINKS".into(), WHEELS.into());
        }
        sandbox.project("dev/agent", &[("node.toml", &config.to_string())]);
        sandbox.dev(&["--http-listen", &format!("127.0.0.1:{}", free_tcp_port())]);
        Workspace {
            name,
            dir: sandbox.project("mysite", &[]),
            sandbox,
            url: String::new(),
            started: Instant::now(),
        }
    }

    #[track_caller]
    fn run(&self, title: &[&str], command: &mut Command) -> CliOutput {
        let seconds = self.started.elapsed().as_secs();
        eprintln!("[{seconds:>3} s] {}", title.join(" "));
        CliOutput::from_output(command.current_dir(&self.dir).output().unwrap()).expect(0)
    }

    #[track_caller]
    fn optimus(&self, args: &[&str]) -> CliOutput {
        self.run(args, &mut self.sandbox.command(args))
    }

    /// Calls a function of the project's script, and returns its output.
    #[track_caller]
    fn step(&self, call: &[&str]) -> String {
        let path = std::env::var("PATH").unwrap();
        let mut command = Command::new(fixture("step"));
        command
            .arg(self.name)
            .args(call)
            .stdin(std::process::Stdio::null())
            .env("PATH", format!("{}:{path}", self.sandbox.bin.display()))
            .env("XDG_CONFIG_HOME", self.sandbox.path("config"))
            .env("XDG_DATA_HOME", self.sandbox.path("data"))
            .env("CACHE", cache_dir())
            .env("URL", &self.url);
        self.run(call, &mut command).stdout
    }

    /// Runs the script's `configure`, and returns the lines that it has added.
    fn configure(&self) -> Vec<String> {
        let before = top_level_lines(&self.dir);
        self.step(&["configure"]);
        let mut added = top_level_lines(&self.dir);
        added.retain(|line| !before.contains(line));
        added.into_iter().map(|(_, line)| line).collect()
    }

    fn deploy(&self) {
        eprint!("{}", self.optimus(&["deploy"]).all());
    }

    /// Returns the name and the URL of the public service.
    fn public_service(&self) -> (String, String) {
        let status = self.optimus(&["status", "--json"]).json();
        let mut workloads = status["workloads"].as_array().unwrap().iter();
        let found = workloads.find_map(|workload| {
            let url = workload["urls"][0].as_str()?;
            Some((workload["workload"].as_str()?.to_owned(), url.to_owned()))
        });
        found.unwrap_or_else(|| panic!("no service has a URL: {status}"))
    }

    #[track_caller]
    fn assert_shows(&self, present: &str, absent: &str) {
        let page = self.step(&["show"]);
        assert!(
            page.contains(present) && !page.contains(absent),
            "expected {present:?} and no {absent:?}: {page:.8000}"
        );
    }
}

/// Returns the lines of the text files in a directory, each with its file.
fn top_level_lines(dir: &Path) -> BTreeSet<(PathBuf, String)> {
    let mut lines = BTreeSet::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap_or_default();
        lines.extend(text.lines().map(|line| (path.clone(), line.to_owned())));
    }
    lines
}

fn deploy_use_change_and_roll_back(name: &'static str) {
    let project = &table()[name];
    let mut workspace = Workspace::start(name, project);
    workspace.step(&["generate"]);
    assert!(!workspace.dir.join("optimus.toml").exists());
    if project.method == Method::Init {
        workspace.optimus(&["init"]);
    }
    let further_lines = workspace.configure();
    assert_eq!(
        further_lines.len(),
        project.further_lines,
        "{further_lines:#?}"
    );
    let manual = fs::read_to_string(repo_root().join("docs/guides/frameworks.md")).unwrap();
    for line in &further_lines {
        assert!(manual.contains(line), "the manual lacks `{line}`");
    }

    workspace.deploy();
    let (service, url) = workspace.public_service();
    workspace.url = url;
    workspace.step(&["install"]);
    workspace.assert_shows(&project.text, CHANGED_TEXT);
    workspace.step(&["write_data", "apricot"]);

    let file = workspace.dir.join(&project.file);
    let source = fs::read_to_string(&file).unwrap();
    fs::write(file, source.replace(&project.text, CHANGED_TEXT)).unwrap();
    workspace.deploy();
    workspace.assert_shows(CHANGED_TEXT, &project.text);
    workspace.step(&["check_data", "apricot"]);
    workspace.step(&["write_data", "blueberry"]);

    workspace.optimus(&["rollback", &service, "--all", "--yes"]);
    workspace.assert_shows(&project.text, CHANGED_TEXT);
    workspace.step(&["check_data", "apricot"]);
    workspace.step(&["check_data", "blueberry"]);
}

macro_rules! project_tests {
    ($($name:ident)*) => {
        const TESTED: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                deploy_use_change_and_roll_back(stringify!($name));
            }
        )*
    };
}

project_tests! {
    datasette django_celery express fastapi fastify nestjs nextjs node_red streamlit sveltekit vite wagtail
    wagtail_postgres wordpress
}

#[test]
fn most_projects_need_no_further_line_and_none_needs_many() {
    let table = table();
    assert_eq!(Vec::from_iter(table.keys()), TESTED);
    let lines = || table.values().map(|project| project.further_lines);
    assert!(lines().all(|count| count <= FURTHER_LINES_MAX));
    assert!(lines().filter(|count| *count == 0).count() >= 9);
    for name in ["wagtail", "django_celery", "nextjs"] {
        assert_eq!(table[name].further_lines, 0, "{name}");
    }
}
