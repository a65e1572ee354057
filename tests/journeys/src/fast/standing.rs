//! Journeys through deploys, settings, promotions, restarts and rollbacks, in which a standing field changes only if the
//! request names it.
//!
//! [`Field`] is this test's own list of standing fields. A deploy or a promotion names the field that its file edits.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::spec::overrides::Change;
use optimus_common::spec::{ParseContext, WorkloadSpec, parse_toml, promote_spec};
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::deployments::rehearsal;
use optimus_core::state::{
    ApplyResult, Command, DeployItem, DeploymentStep, Plan, Release, ReleaseOriginRecord,
};

use super::commands::program;
use super::{FastDriver, key};
use crate::action::{Action, Rollback};
use crate::driver::{Driver, Outcome};
use crate::generator::Random;
use crate::model::{App, Flaw};

/// The seconds that pass after each step, in which a release that crashes is rolled back.
const STEP_SECONDS: u64 = 180;

/// A standing field, which is either on or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    SecondMount,
    Backup,
    SecondDomain,
    PrivatePort,
    AllowFrom,
    AllowedClients,
    Login,
    Rehearsal,
}

type Fields = BTreeSet<Field>;

impl Field {
    pub const ALL: [Field; 8] = [
        Field::SecondMount,
        Field::Backup,
        Field::SecondDomain,
        Field::PrivatePort,
        Field::AllowFrom,
        Field::AllowedClients,
        Field::Login,
        Field::Rehearsal,
    ];

    /// Returns the lines of the project file that turn the field off and on.
    fn lines(self) -> [&'static str; 2] {
        match self {
            Field::SecondMount => ["volumes = ['data']", "volumes = ['data', 'media']"],
            Field::Backup => ["", "backup = '0 3 29 2 *'"],
            Field::SecondDomain => [
                "env.dev.domain = 'a.test'",
                "env.dev.domain = ['a.test', 'b.test']",
            ],
            Field::PrivatePort => ["port = 'auto'", "expose = { http = 8080 }"],
            Field::AllowFrom => ["", "allow_from = ['ops']"],
            Field::AllowedClients => ["", "ingress.allow = ['10.0.0.0/8']"],
            Field::Login => ["", "ingress.auth = 'login'"],
            Field::Rehearsal => ["", "release_command.rehearse = true"],
        }
    }

    fn is_same(self, a: &WorkloadSpec, b: &WorkloadSpec) -> bool {
        let rehearses = |spec: &WorkloadSpec| spec.update.release.as_ref().map(|it| it.rehearse);
        match self {
            Field::SecondMount => a.placement == b.placement,
            Field::Backup => a.backup == b.backup,
            Field::SecondDomain => a.network.domains == b.network.domains,
            Field::PrivatePort => a.ports == b.ports && a.network.expose == b.network.expose,
            Field::AllowFrom => a.network.allow_from == b.network.allow_from,
            Field::AllowedClients => a.network.ingress.allow == b.network.ingress.allow,
            Field::Login => a.network.ingress.auth == b.network.ingress.auth,
            Field::Rehearsal => rehearses(a) == rehearses(b),
        }
    }

    /// Returns whether the field stays on when the rollout that turned it on fails.
    fn is_protection(self) -> bool {
        matches!(self, Field::AllowedClients | Field::Login)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Deploys new code, with a field toggled in the project file.
    Deploy(Option<Field>, Flaw),
    /// Deploys such a file with sound code to `staging`, and promotes it.
    Promote(Option<Field>),
    /// Toggles a field outside the project file.
    Set(Field),
    /// An action that names no standing field.
    Other(Action),
}

/// Returns the steps of a seed.
pub fn script(seed: u64, steps: usize) -> Vec<Step> {
    let mut random = Random(seed);
    // With few fields, a journey changes the same one in several ways.
    let fields = [(); 3].map(|()| random.pick(&Field::ALL));
    let step = |index: usize| {
        let field = random.pick(&fields);
        let edit = random.percent(60).then_some(field);
        let to = (random.percent(60)).then_some(1 + random.below(index + 1) as u64);
        match random.below(14) {
            0..=2 => Step::Deploy(edit, Flaw::None),
            3 => Step::Deploy(edit, Flaw::CrashesAtOnce),
            4 => Step::Deploy(edit, Flaw::CrashesLater),
            5 => Step::Promote(edit),
            6 | 7 => Step::Set(field),
            8 => Step::Other(Action::SetVariable(App::Web)),
            9 if random.percent(50) => Step::Other(Action::RestartServer),
            9 => Step::Other(Action::Restart(App::Web)),
            10 | 11 => Step::Other(Action::RollBack(App::Web, Rollback::Release(to))),
            12 => Step::Other(Action::RollBack(App::Web, Rollback::Code(to))),
            _ => Step::Other(Action::RollBack(App::Web, Rollback::Deploy)),
        }
    };
    (0..steps).map(step).collect()
}

/// Runs a script after a first deploy.
///
/// # Errors
/// Returns the kind of the first violation, followed by the steps that led to it.
pub fn run(script: &[Step]) -> Result<(), String> {
    let mut journey = Journey {
        driver: FastDriver::newest(),
        in_file: Fields::new(),
        in_force: Fields::new(),
    };
    let first = Step::Deploy(None, Flaw::None);
    for (index, step) in [&first].into_iter().chain(script).enumerate() {
        journey.perform(step, index as u32 + 1);
        journey.driver.advance(STEP_SECONDS);
        if let Some(kind) = journey.violation() {
            return Err(format!("{kind} after {:?}", &script[..index]));
        }
    }
    Ok(())
}

struct Journey {
    driver: FastDriver,
    /// The fields that are on in the project file.
    in_file: Fields,
    /// The fields that must be on in the running release.
    in_force: Fields,
}

impl Journey {
    fn perform(&mut self, step: &Step, serial: u32) {
        let web = key(App::Web);
        match *step {
            Step::Deploy(edit, flaw) => {
                let file = toggled(&self.in_file, edit);
                let items = vec![self.upload(web, &file, flaw, serial)];
                let outcome = self.request(Command::Deploy { items });
                self.expect_edit(edit, file, outcome);
            }
            Step::Promote(edit) => {
                let file = toggled(&self.in_file, edit);
                let promotion = self.stage(&file, serial);
                let outcome = self.request(promotion);
                self.expect_edit(edit, file, outcome);
            }
            Step::Set(field) => {
                self.in_force = toggled(&self.in_force, Some(field));
                let base = self.release(&web);
                let wanted = WorkloadSpec {
                    artifact: base.spec.artifact,
                    env: base.spec.env.clone(),
                    ..spec(&web, &self.in_force)
                };
                let change = Change::new(&base.spec, base.overrides.as_deref(), &wanted, &[]);
                let command = Command::Override {
                    key: web,
                    based_on: base.number,
                    change: Box::new(change.expect("a standing field can be overridden")),
                    deployment: DeploymentId(self.driver.next_id()),
                };
                self.request(command);
            }
            Step::Other(ref action) => {
                self.driver.perform(action, serial);
            }
        }
    }

    /// A rollout that never went live is undone as a whole, except for the protection that it added.
    fn expect_edit(&mut self, edit: Option<Field>, file: Fields, outcome: Outcome) {
        let Some(field) = edit else { return };
        let is_on = file.contains(&field);
        if outcome == Outcome::Done || (is_on && field.is_protection()) {
            self.in_force.remove(&field);
            self.in_force.extend(is_on.then_some(field));
            self.in_file = file;
        }
    }

    fn upload(&mut self, key: WorkloadKey, file: &Fields, flaw: Flaw, serial: u32) -> DeployItem {
        let spec = WorkloadSpec {
            artifact: Some(self.driver.upload(&[(App::Web, flaw)], serial)),
            ..spec(&key, file)
        };
        self.item(key, spec, file)
    }

    fn item(&mut self, key: WorkloadKey, spec: WorkloadSpec, file: &Fields) -> DeployItem {
        DeployItem {
            key,
            spec: Arc::new(spec),
            source: Some(project_file(file).into()),
            file: None,
            deployment: DeploymentId(self.driver.next_id()),
            provenance: Default::default(),
        }
    }

    /// Deploys to `staging`, and returns the promotion of that release.
    fn stage(&mut self, file: &Fields, serial: u32) -> Command {
        let web = key(App::Web);
        let staging = WorkloadKey {
            environment: Name::new("staging").expect("the name is valid"),
            ..web.clone()
        };
        let items = vec![self.upload(staging.clone(), file, Flaw::None, serial)];
        assert_eq!(self.request(Command::Deploy { items }), Outcome::Done);
        let staged = self.release(&staging);
        let source = staged.source.as_deref();
        let promoted = promote_spec(&staged.spec, &staging, source, &web.environment);
        let spec = promoted.expect("the project file is valid").spec;
        let origin = ReleaseOriginRecord {
            environment: staging.environment,
            release: staged.number,
        };
        Command::Promote {
            origins: [(staging.workload, origin)].into(),
            items: vec![self.item(web, spec, file)],
            revision: self.driver.state.index,
        }
    }

    /// Applies a command, lets its rehearsal pass, and waits for its rollout.
    fn request(&mut self, command: Command) -> Outcome {
        let before = self.driver.state.deployments.clone();
        let result = self.driver.apply(command);
        assert!(matches!(result, ApplyResult::Deployed { .. }), "{result:?}");
        self.driver.settle();
        let passed = rehearsal::due(&self.driver.state).map(|row| DeploymentStep::Rehearsed {
            id: row.id,
            report: Arc::default(),
        });
        self.driver.apply(Command::Plan(Plan {
            deployments: passed.collect(),
            ..Plan::default()
        }));
        let ids = self.driver.state.deployments.keys();
        let started = Vec::from_iter(ids.filter(|id| !before.contains_key(*id)).copied());
        self.driver.follow(&started)
    }

    fn release(&self, key: &WorkloadKey) -> Arc<Release> {
        let release = self.driver.state.configured_release(key);
        Arc::clone(release.expect("the workload is deployed"))
    }

    fn violation(&self) -> Option<String> {
        let web = key(App::Web);
        let release = self.release(&web);
        let expected = spec(&web, &self.in_force);
        let is_wrong = |field: &Field| !field.is_same(&release.spec, &expected);
        let wrong = Vec::from_iter(Field::ALL.into_iter().filter(is_wrong));
        if !wrong.is_empty() {
            return Some(format!("wrong-standing-field {wrong:?}"));
        }
        // Without this check, a journey would also pass if no automatic rollback happened.
        let is_sound = program(&self.driver.state, &release).is_sound();
        (!is_sound).then(|| "broken-release-stays".to_owned())
    }
}

fn toggled(fields: &Fields, field: Option<Field>) -> Fields {
    fields ^ &Fields::from_iter(field)
}

fn project_file(fields: &Fields) -> String {
    let lines = Field::ALL.map(|field| field.lines()[usize::from(fields.contains(&field))]);
    format!(
        "project = 'shop'\nname = 'web'\nrun = 'app'\nrelease_command.run = 'migrate'\n{}\n",
        lines.join("\n")
    )
}

fn spec(key: &WorkloadKey, fields: &Fields) -> WorkloadSpec {
    let context = ParseContext {
        default_project: None,
        base_dir: "/shop".into(),
        environment: Some(key.environment.clone()),
    };
    let project = parse_toml("optimus.toml", &project_file(fields), &context)
        .unwrap_or_else(|errors| panic!("the project file is invalid: {errors}"));
    project.spec.workloads[&key.workload].clone()
}
