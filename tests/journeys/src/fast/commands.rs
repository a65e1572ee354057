//! Turns a user's command into the proposals that the CLI and the API make, and waits for its rollouts.

use std::sync::Arc;

use optimus_common::artifact::Digest;
use optimus_common::spec::overrides::Change;
use optimus_common::spec::{ParseContext, WorkloadSpec, parse_toml};
use optimus_common::{Bytes, DeploymentId};
use optimus_core::state::{
    ApplyResult, ArtifactChange, Command, DeployItem, DeploymentAction, Release, SecretKey, State,
    WrappedDataKey,
};

use super::{Bug, FastDriver, key, view};
use crate::action::{Action, Deploy, Rollback};
use crate::driver::Outcome;
use crate::model::{App, Flaw, Program, SECRET, VARIABLE};

/// A command stops waiting after this many seconds, and its work counts as pending.
const WAIT_MAX: u64 = 300;

impl FastDriver {
    pub(super) fn run_command(&mut self, action: &Action, serial: u32) -> Outcome {
        let earlier = self.state.clone();
        let before = &earlier.deployments;
        let mut is_accepted = false;
        for command in self.commands(action, serial) {
            if command.level() <= self.state.cluster_version() {
                is_accepted |= !matches!(self.apply(command), ApplyResult::Refused(_));
            }
        }
        self.finish_change(action, &earlier);
        // A command follows the deployments that it started, promoted or reversed.
        let rows = self.state.deployments.values();
        let followed = rows.filter(|row| {
            before.get(&row.id).is_none_or(|old| {
                !row.phase.is_final() && (old.phase, old.promoted) != (row.phase, row.promoted)
            })
        });
        let ids: Vec<_> = followed.map(|row| row.id).collect();
        self.settle();
        if !is_accepted {
            return Outcome::Refused;
        }
        if matches!(action, Action::Deploy(deploy) if deploy.no_wait) {
            return Outcome::Pending;
        }
        self.follow(&ids)
    }

    pub(super) fn follow(&mut self, ids: &[DeploymentId]) -> Outcome {
        for _ in 0..WAIT_MAX {
            let rows = ids.iter().filter_map(|id| self.state.deployments.get(id));
            if rows
                .clone()
                .all(|row| row.phase.is_final() || view::awaits_promotion(row))
            {
                let other = rows
                    .map(|row| Outcome::from(row.phase))
                    .find(|outcome| *outcome != Outcome::Done);
                return other.unwrap_or(Outcome::Done);
            }
            self.advance(1);
        }
        Outcome::Pending
    }

    pub(super) fn commands(&mut self, action: &Action, serial: u32) -> Vec<Command> {
        let deployment = DeploymentId(self.next_id());
        let control = |app: &App, action| Command::ControlDeployment {
            key: key(*app),
            action,
            reason: None,
            deployment,
        };
        let restart = |app: &App| Command::Restart {
            key: key(*app),
            deployment,
        };
        vec![match action {
            Action::SetVariable(app) if self.bugs.contains(&Bug::VariableIgnored) => restart(app),
            Action::RollBack(app, _) if self.bugs.contains(&Bug::RollbackIgnored) => restart(app),
            Action::Deploy(deploy) => self.deploy(deploy, serial),
            Action::SetVariable(app) => {
                return Vec::from_iter(self.set_variable(*app, serial, deployment));
            }
            Action::SetSecret {
                rejected,
                rotate: false,
            } => set_secret(serial, *rejected),
            Action::SetSecret { rejected, .. } => return self.rotate_secret(serial, *rejected),
            Action::Restart(app) => restart(app),
            Action::Scale(app, replicas) => Command::Scale {
                key: key(*app),
                replicas: *replicas,
                deployment,
            },
            Action::Stop(app) => Command::StopWorkload { key: key(*app) },
            Action::RollBack(app, _) if self.bugs.contains(&Bug::RollbackSkipsMembers) => {
                control(app, rollback_action(Rollback::Release(None)))
            }
            Action::RollBack(app, extent) => control(app, rollback_action(*extent)),
            Action::Promote(app) => control(app, DeploymentAction::Promote),
            Action::Abort(app) => control(app, DeploymentAction::Abort),
            other => panic!("`{other}` is not a command"),
        }]
    }

    fn deploy(&mut self, deploy: &Deploy, serial: u32) -> Command {
        let mut text = deploy.project_file();
        if self.checks_changes {
            text = text.replace("[service.store]\n", super::changes::STORE_WITH_BACKUPS);
        }
        if self.bugs.contains(&Bug::VolumeShared) {
            text = text.replace("\"data\"", "\"shared data\"");
        }
        if self.state.cluster_version() < optimus_core::state::Feature::UnmaskedLogs.level() {
            text = text.replace("logs.mask = false\n", "");
        }
        let context = ParseContext {
            default_project: None,
            base_dir: "/shop".into(),
            environment: None,
        };
        let project = parse_toml("optimus.toml", &text, &context)
            .unwrap_or_else(|errors| panic!("the project file is invalid: {errors}"));
        let digest = self.upload(&deploy.parts, serial);
        let mut items = Vec::new();
        for (app, _) in &deploy.parts {
            let key = key(*app);
            let spec = WorkloadSpec {
                artifact: Some(digest),
                ..project.spec.workloads[&key.workload].clone()
            };
            items.push(DeployItem {
                key,
                spec: Arc::new(spec),
                source: Some(text.as_str().into()),
                file: Some("/shop/optimus.toml".into()),
                deployment: DeploymentId(self.next_id()),
                provenance: Default::default(),
            });
        }
        Command::Deploy { items }
    }

    /// Stores an upload. The digest stands in for its content, so that [`program`] can read it back from any release.
    pub(super) fn upload(&mut self, parts: &[(App, Flaw)], serial: u32) -> Digest {
        let mut digest = [0; 32];
        digest[28..].copy_from_slice(&serial.to_le_bytes());
        for (app, flaw) in parts {
            digest[*app as usize] = *flaw as u8;
        }
        let digest = Digest(digest);
        let server = *self
            .state
            .servers
            .keys()
            .next()
            .expect("the cluster has a server");
        self.apply(Command::Artifact(ArtifactChange::Stored {
            digest,
            size: Bytes(1),
            server,
            provenance: None,
        }));
        digest
    }

    fn set_variable(&self, app: App, serial: u32, deployment: DeploymentId) -> Option<Command> {
        let base = self.state.edit_base(&key(app))?;
        let mut wanted = WorkloadSpec::clone(&base.spec);
        wanted.env.insert(VARIABLE.into(), serial.to_string());
        let change = Change::new(&base.spec, base.overrides.as_deref(), &wanted, &[])
            .expect("a variable can be overridden");
        Some(Command::Override {
            key: key(app),
            based_on: base.number,
            change: Box::new(change),
            deployment,
        })
    }

    fn rotate_secret(&mut self, serial: u32, rejected: bool) -> Vec<Command> {
        let readers: Vec<_> = self
            .state
            .secret_readers(&secret_key())
            .map(|row| row.key.clone())
            .collect();
        let mut commands = vec![set_secret(serial, rejected)];
        for key in readers {
            let deployment = DeploymentId(self.next_id());
            commands.push(if self.bugs.contains(&Bug::RotationRestartsReaders) {
                Command::Restart { key, deployment }
            } else {
                self.state.secret_rollout(key, SECRET, deployment)
            });
        }
        commands
    }
}

pub(super) fn rollback_action(extent: Rollback) -> DeploymentAction {
    match extent {
        Rollback::Release(to) => DeploymentAction::RollBack { to },
        Rollback::Code(to) => DeploymentAction::RollBackCode { to },
        Rollback::Deploy => DeploymentAction::RollBackDeploy { code_only: false },
    }
}

pub(super) fn secret_key() -> SecretKey {
    SecretKey::for_workload(&key(App::Web), SECRET)
}

/// The state never opens a sealed value, so the value is stored as plain bytes.
pub(super) fn set_secret(serial: u32, rejected: bool) -> Command {
    let mut sealed = vec![u8::from(rejected); 100];
    sealed[..4].copy_from_slice(&serial.to_le_bytes());
    let data_key = WrappedDataKey {
        id: vec![1; 16],
        key_sealed: vec![1; 80],
        root_key: vec![],
    };
    Command::SetSecret {
        key: secret_key(),
        sealed,
        data_key,
    }
}

/// Returns the program that a replica of the release runs.
pub(super) fn program(state: &State, release: &Release) -> Program {
    let number = |bytes: &[u8]| u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    let Digest(digest) = release.spec.artifact.expect("every release has an upload");
    let app = App::ALL
        .into_iter()
        .find(|app| app.name() == release.key.workload.as_str())
        .expect("the workload is part of the application");
    let secret = state
        .secret_of(release, SECRET)
        .map(|(_, version)| &version.sealed);
    Program {
        upload: number(&digest[28..]),
        flaw: Flaw::ALL[usize::from(digest[app as usize])],
        variable: release
            .spec
            .env
            .get(VARIABLE)
            .and_then(|value| value.parse().ok()),
        secret: secret.map(|sealed| number(sealed)),
        rejects_secret: app.reads_secret() && secret.is_some_and(|sealed| sealed[4] == 1),
    }
}
