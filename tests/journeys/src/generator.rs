//! Turns a seed into a script.

use crate::action::{Action, Deploy, Rollback};
use crate::model::{App, Flaw};
use crate::pace::Pace;

const ROUTINE_STEPS: usize = 23;

/// A SplitMix64 generator. It is defined here so that no dependency update changes the script of a seed.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    pub(crate) fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

/// Returns a script of `steps` actions. It is a series of episodes: a few actions in quick succession, and then a wait.
pub fn script(seed: u64, steps: usize, pace: Pace) -> Vec<Action> {
    let mut random = Random(seed);
    let mut script = Vec::new();
    // Most promises need a release that has served well, so most journeys begin with one.
    if random.percent(85) {
        script.extend([
            Action::Deploy(Deploy::sound()),
            Action::Traffic(true),
            Action::Wait(pace.settle),
        ]);
    }
    while script.len() < steps {
        script.extend(episode(&mut random, pace));
    }
    script.truncate(steps.saturating_sub(1));
    script.push(Action::Recover);
    script
}

/// Inserts a backup after the first action that deploys `store`, and a restore at least one action later.
pub fn with_backup(seed: u64, mut script: Vec<Action>) -> Vec<Action> {
    let mut random = Random(seed);
    let deploys_store =
        |action: &Action| matches!(action, Action::Deploy(_)) && action.touches(App::Store);
    let Some(mut position) = script.iter().position(deploys_store) else {
        return script;
    };
    for (action, distance) in [(Action::BackUp, 1), (Action::Restore, 2)] {
        let earliest = (position + distance).min(script.len());
        position = earliest + random.below((script.len() - earliest) / 2 + 1);
        script.insert(position, action);
    }
    script
}

/// Reads the logs after a random action, during which their disk is full. Ends by killing the agent and the server and
/// losing the host, which few scripts do, and reading again.
pub fn with_log_reads(seed: u64, mut script: Vec<Action>) -> Vec<Action> {
    let position = (1 + Random(!seed).below(script.len().max(1))).min(script.len());
    script.insert(position, Action::FullLogDisk(false));
    script.insert(position, Action::ReadLogs);
    script.insert(position.saturating_sub(1), Action::FullLogDisk(true));
    script.extend([
        Action::RestartAgent,
        Action::RestartServer,
        Action::LoseHost(10),
        Action::ReadLogs,
    ]);
    script
}

/// Inserts a loss of the host and two reboots, of which the second may exceed its announced time.
pub fn with_host_faults(seed: u64, mut script: Vec<Action>) -> Vec<Action> {
    let mut random = Random(seed);
    for action in [
        Action::LoseHost(random.pick(&[20, 180])),
        Action::RebootHost(180),
        Action::RebootHost(random.pick(&[20, 2100])),
    ] {
        script.insert(random.below(script.len()), action);
    }
    script
}

/// Inserts runs of scales, restarts and stopped backups that are longer than any retained history. The backups follow a
/// new secret value that nobody has rolled out.
pub fn with_routine(seed: u64, mut script: Vec<Action>) -> Vec<Action> {
    let mut random = Random(seed);
    let app = random.pick(&App::SERVICES);
    let pending_secret = Action::SetSecret {
        rejected: false,
        rotate: false,
    };
    let runs: [Vec<Action>; 3] = [
        (0..ROUTINE_STEPS)
            .map(|n| Action::Scale(app, 1 + n as u32 % 2))
            .collect(),
        vec![Action::Restart(app); ROUTINE_STEPS],
        [
            vec![pending_secret],
            vec![Action::BackUpStopped; ROUTINE_STEPS],
        ]
        .concat(),
    ];
    let mut positions =
        runs.map(|run| (script.len() / 4 + random.below(script.len() * 3 / 4), run));
    positions.sort_by_key(|(position, _)| std::cmp::Reverse(*position));
    for (position, run) in positions {
        script.splice(position..position, run);
    }
    script
}

/// An outage or a pause in traffic ends with its episode, because it would suspend most checks of later ones.
fn episode(random: &mut Random, pace: Pace) -> Vec<Action> {
    let Pace {
        settle,
        short_wait,
        long_wait,
        ..
    } = pace;
    let mut actions = Vec::new();
    let has_outage = random.percent(14);
    let is_quiet = random.percent(50);
    if has_outage {
        actions.extend([
            Action::Outage(true),
            Action::Wait(random.pick(&[5, settle, settle])),
        ]);
    }
    if is_quiet {
        actions.push(Action::Traffic(false));
    }
    let deploys = random.percent(if has_outage { 25 } else { 70 });
    if deploys {
        actions.push(deploy(random));
    }
    for _ in 0..random.pick(&[usize::from(!deploys), 1, 1, 2]) {
        actions.push(action(random));
    }
    // A restart is the usual reaction to an alert whose cause is unknown.
    if has_outage && !deploys {
        actions.push(Action::Restart(App::Web));
    }
    if has_outage || (is_quiet && random.percent(20)) {
        actions.push(Action::Wait(random.pick(&[long_wait, settle])));
    }
    if has_outage {
        actions.push(Action::Outage(false));
    }
    if is_quiet || random.percent(20) {
        actions.push(Action::Traffic(true));
    }
    actions.push(Action::Wait(random.pick(&[
        short_wait,
        long_wait,
        settle + 2 * short_wait,
        settle + 2 * short_wait,
    ])));
    if random.percent(20) {
        actions.push(Action::Recover);
    }
    actions
}

fn deploy(random: &mut Random) -> Action {
    let apps: &[App] = random.pick(&[
        &App::ALL[..],
        &App::ALL,
        &App::SERVICES,
        &[App::Web],
        &[App::Web],
        &[App::Api],
        &[App::Web, App::Store],
    ]);
    let mut parts = Vec::new();
    for &app in apps {
        let flaw = match app {
            App::Web if random.percent(55) => random.pick(&[
                Flaw::Errors,
                Flaw::Errors,
                Flaw::BreaksOff,
                Flaw::Hangs,
                Flaw::CrashesAtOnce,
                Flaw::CrashesLater,
            ]),
            App::Api if random.percent(35) => random.pick(&Flaw::ALL[1..]),
            App::Store if random.percent(10) => Flaw::CrashesAtOnce,
            App::Import | App::Billing if random.percent(20) => Flaw::CrashesAtOnce,
            _ => Flaw::None,
        };
        parts.push((app, flaw));
    }
    let has_web = apps.contains(&App::Web);
    Action::Deploy(Deploy {
        parts,
        login: has_web && random.percent(35),
        canary: has_web && random.percent(12),
        no_wait: random.percent(12),
    })
}

fn action(random: &mut Random) -> Action {
    let service = random.pick(&[App::Web, App::Web, App::Web, App::Api]);
    let any = random.pick(&[
        App::Web,
        App::Web,
        App::Api,
        App::Store,
        App::Import,
        App::Billing,
    ]);
    match random.below(25) {
        0..=3 => Action::SetVariable(any),
        4..=6 => Action::SetSecret {
            rejected: random.percent(50),
            rotate: random.percent(80),
        },
        7..=9 => Action::Restart(service),
        10 => Action::Restart(any),
        11 => Action::Scale(service, random.pick(&[1, 2, 3])),
        12 | 13 => Action::Stop(random.pick(&[
            App::Billing,
            App::Billing,
            App::Import,
            App::Web,
            App::Api,
        ])),
        14 | 15 => Action::RollBack(service, Rollback::Release(None)),
        16 => Action::Promote(App::Web),
        17 => Action::Abort(App::Web),
        18 | 19 => Action::RestartServer,
        20 => Action::RestartAgent,
        21 => Action::RollBack(service, Rollback::Code(None)),
        22 | 23 => Action::RollBack(service, Rollback::Deploy),
        _ => deploy(random),
    }
}
