//! The real driver: a server, an agent with its proxy, and the CLI.

use std::cell::RefCell;
use std::fs;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use optimus_api_types::v1::{Allocation, Deployment, DeploymentPhase};
use optimus_common::Timestamp;
use optimus_host::speedup::SPEEDUP_ENV;
use optimus_journeys::action::{Action, Deploy, Rollback};
use optimus_journeys::driver::{Driver, Excerpt, Logs, Outcome, Stored, View};
use optimus_journeys::model::{App, LOG_MARK, SECRET, SECRET_MARK, VARIABLE};
use optimus_journeys::pace::Pace;
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::wait_for;
use serde_json::{Map, json};

use super::logs::{self, LOGGED_FILE, LogDisk};
use super::parse_stored;
use super::traffic::Traffic;
use super::view::{Inputs, Snapshot, ask, list, read_problems};
use super::viewer::Viewer;
use crate::ingress::support::{IngressCluster, NodeOptions};

/// This gives a watch period of 43 s. A release that hangs needs 20 s of requests to be rolled back.
const SPEEDUP: &str = "7";
/// These rules wait for minutes by default.
const SHORTENED_RULES: [&str; 3] = ["crash-loop", "high-5xx-rate", "workload-unavailable"];

pub const PACE: Pace = Pace {
    settle: 50,
    proven_after: 45,
    quiet_max: 12,
    reaction_max: 45,
    patience: 30,
    sample_interval: 10,
    short_wait: 5,
    long_wait: 15,
};

pub struct RealDriver {
    /// Comes first, so that the requests end before the cluster's network is removed.
    traffic: Traffic,
    viewer: Viewer,
    cluster: IngressCluster,
    log_disk: LogDisk,
    inputs: RefCell<Inputs>,
    output: Option<String>,
    began: Timestamp,
}

impl RealDriver {
    /// Starts a cluster. The user whom J5 takes for a viewer gets `role`.
    pub fn start(role: &str) -> Self {
        let log_disk = LogDisk::create();
        let server = async {
            let mut cluster = Cluster::in_namespaces(1, 1).await;
            cluster.servers[0]
                .env
                .push((SPEEDUP_ENV.to_owned(), SPEEDUP.to_owned()));
            cluster.servers[0].kill();
            log_disk.attach(&cluster.servers[0].data());
            restart_server(&mut cluster).await;
            cluster
        };
        let cluster = IngressCluster::start_on(Box::pin(server), 1, NodeOptions::default());
        for rule in SHORTENED_RULES {
            cluster.cli_until_success(&["alerts", "rules", "set", rule, "--for", "10s"]);
        }
        logs::create_record(&cluster);
        let mut driver = RealDriver {
            traffic: Traffic::start(&cluster),
            viewer: Viewer::create(&cluster, role),
            cluster,
            log_disk,
            inputs: RefCell::default(),
            output: None,
            began: now(),
        };
        assert_eq!(driver.set_secret("set", 0, false), Outcome::Done);
        driver
    }

    /// Runs the CLI. Exit code 0 means that the work is done, unless the output names a step that is left to the user.
    fn run(&mut self, args: &[&str]) -> Outcome {
        let result = self
            .cluster
            .cli(&[args, &["--project", "shop", "--env", "prod"]].concat());
        let output = result.all();
        let outcome = match result.code {
            0 if args.contains(&"--no-wait") || output.contains("continue with `optimus ") => {
                Outcome::Pending
            }
            0 => Outcome::Done,
            3 | 5 => Outcome::Refused,
            6 => Outcome::Failed,
            code => panic!("optimus {args:?} exited with {code}:\n{output}"),
        };
        self.output = Some(output);
        outcome
    }

    fn deploy(&mut self, deploy: &Deploy, serial: u32) -> Outcome {
        let flaws = deploy
            .parts
            .iter()
            .map(|(app, flaw)| (app.to_string(), json!(format!("{flaw:?}"))));
        let upload = json!({
            "serial": serial,
            "flaws": Map::from_iter(flaws),
            "log_mark": LOG_MARK,
            "logged_file": self.cluster.path(LOGGED_FILE),
            "outage_file": self.cluster.path("outage"),
        });
        self.cluster.write("shop/upload.json", &upload.to_string());
        self.cluster.write("shop/app.py", include_str!("app.py"));
        let file = self
            .cluster
            .write("shop/optimus.toml", &deploy.project_file());
        self.inputs.get_mut().uploads.insert(serial, deploy.clone());
        self.traffic
            .switches
            .needs_token
            .fetch_or(deploy.login, Ordering::Relaxed);
        let wait = if deploy.no_wait {
            "--no-wait"
        } else {
            "--timeout=10m"
        };
        self.run(&["deploy", &file, wait])
    }

    fn set_secret(&mut self, verb: &str, serial: u32, rejected: bool) -> Outcome {
        let fate = if rejected { "rejected" } else { "accepted" };
        let file = self
            .cluster
            .write("secret", &format!("{SECRET_MARK} {serial} {fate}"));
        self.inputs.get_mut().secrets.push((serial, rejected));
        self.run(&["secret", verb, SECRET, "--file", &file])
    }

    fn roll_back(&mut self, app: App, extent: Rollback) -> Outcome {
        let (flag, to) = match extent {
            Rollback::Release(to) => (None, to),
            Rollback::Code(to) => (Some("--code-only"), to),
            Rollback::Deploy => (Some("--all"), None),
        };
        let to = to.map(|to| format!("--to={to}"));
        let mut args = vec!["rollback", app.name()];
        args.extend(flag.into_iter().chain(to.as_deref()));
        self.run(&args)
    }

    /// The link goes first, so that the host has lines which the server lacks when the power goes.
    fn lose_host(&mut self, duration: Duration) {
        let host = self.cluster.cluster.agent_host(0);
        self.cluster.network().unplug(host).unwrap();
        std::thread::sleep(duration / 2);
        let paused = logs::pause(&self.cluster);
        std::thread::sleep(duration / 2);
        let cluster = &mut self.cluster.cluster;
        self.cluster.runtime.block_on(cluster.wait_nodes_up(0));
        cluster.power_off_agent(0);
        drop(paused);
        cluster.network().plug_in(host).unwrap();
        cluster.start_agent(0, None);
        self.cluster.runtime.block_on(cluster.wait_nodes_up(1));
    }

    /// An abort may return before the previous release is back, but the checks take a step to include its effect.
    fn wait_for_rollbacks(&self) {
        wait_for("the rollbacks to end", || {
            let rows = list::<Deployment>(&self.cluster, "/v1/deployments").items;
            rows.iter()
                .all(|row| row.phase != DeploymentPhase::RollingBack)
                .then_some(())
        });
    }
}

impl Driver for RealDriver {
    fn pace(&self) -> Pace {
        PACE
    }

    fn perform(&mut self, action: &Action, serial: u32) -> Outcome {
        self.output = None;
        match action {
            Action::Deploy(deploy) => return self.deploy(deploy, serial),
            Action::SetVariable(app) => {
                return self.run(&["set", app.name(), &format!("{VARIABLE}={serial}")]);
            }
            Action::SetSecret { rejected, rotate } => {
                return self.set_secret(if *rotate { "rotate" } else { "set" }, serial, *rejected);
            }
            Action::Restart(app) => return self.run(&["restart", app.name()]),
            Action::Scale(app, replicas) => {
                return self.run(&["scale", app.name(), &replicas.to_string()]);
            }
            Action::Stop(app) => return self.run(&["stop", app.name()]),
            Action::RollBack(app, extent) => return self.roll_back(*app, *extent),
            Action::Promote(app) => return self.run(&["promote", app.name()]),
            Action::Abort(app) => {
                let outcome = self.run(&["abort", app.name()]);
                self.wait_for_rollbacks();
                return outcome;
            }
            Action::BackUp => return self.run(&["backup", "run", App::Store.name()]),
            Action::Restore => return self.run(&["backup", "restore", App::Store.name(), "--yes"]),
            // The checks read the logs.
            Action::ReadLogs => {}
            Action::RestartServer => self
                .cluster
                .runtime
                .block_on(restart_server(&mut self.cluster.cluster)),
            Action::RestartAgent => self.cluster.restart_agent(0),
            Action::Outage(true) => fs::write(self.cluster.path("outage"), "").unwrap(),
            // The file is absent unless an outage has begun.
            Action::Outage(false) => drop(fs::remove_file(self.cluster.path("outage"))),
            Action::Traffic(on) => self.traffic.switches.is_on.store(*on, Ordering::Relaxed),
            Action::Wait(seconds) => std::thread::sleep(Duration::from_secs(*seconds)),
            Action::FullLogDisk(is_full) => self.log_disk.set_full(*is_full),
            Action::LoseHost(seconds) => self.lose_host(Duration::from_secs(*seconds)),
            Action::RebootHost(_) | Action::BackUpStopped | Action::Upgrade => {
                panic!("only the fast driver can `{action}`")
            }
            Action::Recover => panic!("the journey performs `{action}` itself"),
        }
        Outcome::Done
    }

    fn output(&self) -> Option<&str> {
        self.output.as_deref()
    }

    fn view(&self) -> View {
        let snapshot = Snapshot::read(&self.cluster);
        let inputs = &mut *self.inputs.borrow_mut();
        View {
            now: now().since(self.began).0 / 1000,
            host_alerts: Vec::new(),
            workloads: App::ALL.map(|app| {
                snapshot
                    .workload(&self.cluster, inputs, app, self.began)
                    .unwrap_or_default()
            }),
        }
    }

    fn append_row(&mut self, row: u32) -> Option<Stored> {
        let replicas = list::<Allocation>(&self.cluster, "/v1/allocations").items;
        let store = replicas
            .iter()
            .find(|replica| replica.key.workload.as_str() == App::Store.name() && replica.ready)?;
        ask(&self.cluster, store, &format!("/append/{row}")).map(|body| parse_stored(&body))
    }

    fn viewer_text(&self) -> Vec<Excerpt> {
        self.cluster.runtime.block_on(self.viewer.read_everything())
    }

    fn logs(&self) -> Logs {
        logs::read(&self.cluster)
    }

    fn advice(&self, app: App) -> Vec<String> {
        let key = format!("shop/prod/{app}");
        let problems = read_problems(&self.cluster)
            .into_iter()
            .filter(|problem| problem.subject == key);
        let mut texts = Vec::new();
        for problem in problems {
            texts.extend([problem.summary, problem.next_step]);
            texts.extend(problem.evidence);
        }
        texts.extend(
            self.cluster
                .cli(&["diagnose", &key])
                .all()
                .lines()
                .map(str::to_owned),
        );
        texts
    }
}

async fn restart_server(cluster: &mut Cluster) {
    cluster.servers[0].kill();
    cluster.start_server(0);
    cluster.wait_ready(0).await;
}

fn now() -> Timestamp {
    Timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64)
}
