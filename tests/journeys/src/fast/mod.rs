//! The fast driver: `optimus-core` and the leader's tasks, in process and under virtual time.

mod agent;
mod bug;
mod changes;
mod commands;
pub mod governance;
mod host;
mod leader;
pub mod standing;
mod view;

use optimus_common::join_token::Role;
use optimus_common::protocol::{NodeFingerprint, ProxyFacts};
use optimus_common::spec::database;
use optimus_common::{
    Bytes, ClusterId, Millicores, Name, NodeId, Span, Timestamp, TokenId, WorkloadKey,
};
use optimus_core::state::{ApplyResult, Command, LEVEL, Proposal, ServerFacts, State};
use uuid::Uuid;

pub use self::bug::Bug;
use crate::action::Action;
use crate::driver::{Driver, Excerpt, Logs, Outcome, RollbackFacts, Stored, View};
use crate::model::App;
use crate::pace::Pace;

const START: Timestamp = Timestamp(1_800_000_000_000);
const NODE: NodeId = NodeId(Uuid::from_u128(1));

/// A cluster of one server and one node.
pub struct FastDriver {
    state: State,
    now: Timestamp,
    leader: leader::Leader,
    agent: agent::Agent,
    traffic: bool,
    outage: bool,
    host_alerts: Vec<String>,
    ids: u128,
    bugs: &'static [Bug],
    /// Whether `store` has stopped backups and reads the secret, and [`Driver::rollback_facts`] are computed.
    checks_changes: bool,
    left_alone: Vec<App>,
}

impl FastDriver {
    /// Creates a cluster at the newest cluster version.
    pub fn newest() -> Self {
        Self::at_version(LEVEL)
    }

    /// Creates a cluster with planted bugs.
    pub fn with_bugs(bugs: &'static [Bug]) -> Self {
        FastDriver {
            bugs,
            ..Self::newest()
        }
    }

    /// Creates a cluster that is held at a cluster version, as during an upgrade.
    pub fn at_version(version: u32) -> Self {
        let mut driver = FastDriver {
            state: State::default(),
            now: START,
            leader: leader::Leader::new(START),
            agent: agent::Agent::default(),
            traffic: false,
            outage: false,
            host_alerts: Vec::new(),
            ids: 0,
            bugs: &[],
            checks_changes: false,
            left_alone: Vec::new(),
        };
        let server = ServerFacts {
            name: "server".into(),
            address: "10.0.0.9:7601".into(),
            api: "10.0.0.9:7600".into(),
            version: "1".into(),
            level: LEVEL,
        };
        let token = TokenId(Uuid::from_u128(2));
        let expires_at = START + Span::secs(365 * 86_400);
        for command in [
            Command::CreateCluster {
                id: ClusterId(Uuid::from_u128(3)),
                ca_certificate: vec![],
                ca_key_sealed: vec![],
            },
            Command::AdmitServer {
                token: None,
                server,
                key_fingerprint: vec![],
            },
            Command::RaiseVersion { to: version },
            Command::CreateToken {
                id: token,
                secret_hash: vec![],
                expires_at,
                uses: 1,
                role: Role::Agent,
            },
            Command::AdmitNode {
                token,
                node: NODE,
                name: "node".into(),
                key_fingerprint: vec![1],
                certificate_expires_at: expires_at,
            },
            node_up(),
            commands::set_secret(0, false),
        ] {
            let result = driver.apply(command);
            assert!(
                !matches!(result, ApplyResult::Refused(_)),
                "failed to set up the cluster: {result:?}"
            );
        }
        driver
    }

    /// Adds stopped backups, and the checks of stored changes.
    pub fn with_changes(self) -> Self {
        FastDriver {
            checks_changes: true,
            ..self
        }
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        let is_setup = self.state.nodes.is_empty();
        assert!(
            is_setup || command.level() <= self.state.cluster_version(),
            "the cluster version does not allow {command:?}"
        );
        self.leader.wake_at = Some(self.now);
        let proposal = Proposal {
            at: self.now,
            request: None,
            command,
        };
        self.state.apply(self.state.index + 1, proposal)
    }

    fn next_id(&mut self) -> Uuid {
        next_id(&mut self.ids)
    }
}

/// IDs are far apart, because `apply` derives further ones by adding to them.
fn next_id(count: &mut u128) -> Uuid {
    *count += 1;
    Uuid::from_u128(*count << 32)
}

impl Driver for FastDriver {
    fn pace(&self) -> Pace {
        Pace::DEFAULT
    }

    fn perform(&mut self, action: &Action, serial: u32) -> Outcome {
        match action {
            Action::RestartServer => {
                self.state =
                    State::from_bytes(&self.state.to_bytes()).expect("a snapshot can be read");
                self.leader = leader::Leader::new(self.now);
            }
            // Replicas keep running, and their reports arrive when the agent has reconnected.
            Action::RestartAgent => {
                self.agent.is_away = true;
                self.advance(5);
                self.agent.is_away = false;
                self.apply(node_up());
            }
            Action::LoseHost(seconds) => self.power_cycle(*seconds),
            Action::RebootHost(seconds) => self.reboot(*seconds),
            Action::Outage(on) => {
                self.outage = *on;
                self.leader.busy_since = self.now;
            }
            Action::Traffic(on) => {
                self.traffic = *on;
                self.leader.busy_since = self.now;
            }
            Action::Wait(seconds) => self.advance(*seconds),
            Action::BackUpStopped => return self.back_up(),
            Action::Upgrade => {
                self.apply(Command::RaiseVersion { to: LEVEL });
            }
            command => return self.run_command(command, serial),
        }
        Outcome::Done
    }

    fn output(&self) -> Option<&str> {
        None
    }

    fn append_row(&mut self, row: u32) -> Option<Stored> {
        let is_per_upload = self.bugs.contains(&Bug::DirectoryPerUpload);
        self.agent.append_row(&self.state, row, is_per_upload)
    }

    /// The API applies the roles, and this driver runs without it.
    fn viewer_text(&self) -> Vec<Excerpt> {
        Vec::new()
    }

    fn logs(&self) -> Logs {
        Logs::default()
    }

    fn view(&self) -> View {
        view::cluster(self)
    }

    fn rollback_facts(&self) -> Option<RollbackFacts> {
        self.checks_changes.then(|| self.dry_runs())
    }

    fn advice(&self, app: App) -> Vec<String> {
        view::advice(self, app)
    }
}

fn node_up() -> Command {
    let proxy = ProxyFacts {
        http_port: Some(80),
        https_port: Some(443),
        service_names: true,
        ..ProxyFacts::default()
    };
    let facts = NodeFingerprint {
        name: "node".into(),
        cpu: Millicores(64_000),
        memory: Bytes(64 << 30),
        drivers: vec!["process".into()],
        ports: (20_000, 20_999),
        address: "10.0.0.1".into(),
        proxy: Some(proxy),
        attributes: [(database::ATTRIBUTE.into(), "1".into())].into(),
        ..NodeFingerprint::default()
    };
    Command::NodeUp { node: NODE, facts }
}

fn key(app: App) -> WorkloadKey {
    let name = |text| Name::new(text).expect("the application's names are valid");
    WorkloadKey {
        project: name("shop"),
        environment: name("dev"),
        workload: name(app.name()),
    }
}
