//! The steps of a journey, and their form in a printed script.

use std::fmt;

use crate::model::{App, Flaw, project_file};

/// One upload, from which the listed workloads are deployed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deploy {
    pub parts: Vec<(App, Flaw)>,
    /// `web` gets `ingress.auth = "login"`.
    pub login: bool,
    /// `web` gets a canary that waits for promotion.
    pub canary: bool,
    pub no_wait: bool,
}

impl Deploy {
    /// Returns a deploy of sound code for every workload.
    pub fn sound() -> Self {
        Deploy {
            parts: App::ALL.map(|app| (app, Flaw::None)).into(),
            ..Deploy::default()
        }
    }

    pub fn project_file(&self) -> String {
        project_file(
            self.parts.iter().map(|part| part.0),
            self.login,
            self.canary,
        )
    }

    pub fn flaw(&self, app: App) -> Option<Flaw> {
        self.parts
            .iter()
            .find(|part| part.0 == app)
            .map(|part| part.1)
    }
}

/// The extent of a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rollback {
    /// To the given release, or else the previous one.
    Release(Option<u64>),
    /// The variables and secrets stay.
    Code(Option<u64>),
    /// The other workloads of the same deploy return too.
    Deploy,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Deploy(Deploy),
    SetVariable(App),
    /// Stores a value that the application accepts or rejects. A rotation also rolls it out.
    SetSecret {
        rejected: bool,
        rotate: bool,
    },
    Restart(App),
    Scale(App, u32),
    Stop(App),
    RollBack(App, Rollback),
    Promote(App),
    Abort(App),
    /// Backs up the volume of `store`. Only the real driver has backups.
    BackUp,
    /// Restores that backup in place, which announces the loss of all later rows.
    Restore,
    /// Stops `store` for a backup, and starts it again. Only a fast driver that was created with backups can.
    BackUpStopped,
    /// Raises the cluster version to the newest. Only the fast driver can.
    Upgrade,
    /// Reads the logs of the whole journey. Only the real driver has logs.
    ReadLogs,
    /// Fills or frees the disk of the server's log history.
    FullLogDisk(bool),
    RestartServer,
    RestartAgent,
    /// The node's host is off for this many seconds, without warning.
    LoseHost(u64),
    /// Drains the node for a reboot, turns its host off for this many seconds, and uncordons it. Only the fast driver can.
    RebootHost(u64),
    /// Starts or ends the outage of a system outside the cluster that `web` needs.
    Outage(bool),
    Traffic(bool),
    /// Lets this many seconds pass.
    Wait(u64),
    /// Follows the printed next steps, and then repairs whatever is still broken.
    Recover,
}

impl Action {
    /// Returns whether the action is a command that names the workload, or rolls out its secret.
    pub fn touches(&self, app: App) -> bool {
        use Action::*;
        match self {
            Deploy(deploy) => deploy.flaw(app).is_some(),
            SetSecret { rotate, .. } => *rotate && app.reads_secret(),
            SetVariable(named)
            | Restart(named)
            | Scale(named, _)
            | Stop(named)
            | RollBack(named, _)
            | Promote(named)
            | Abort(named) => *named == app,
            Restore | BackUpStopped => app == App::Store,
            LoseHost(_) | RebootHost(_) | FullLogDisk(_) | Upgrade => false,
            BackUp | ReadLogs | RestartServer | RestartAgent | Outage(_) | Traffic(_) | Wait(_)
            | Recover => false,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = |condition: bool, text| if condition { text } else { "" };
        match self {
            Action::Deploy(deploy) => {
                write!(f, "deploy")?;
                for (app, flaw) in &deploy.parts {
                    write!(f, " {app}{}", flaw.label())?;
                }
                write!(
                    f,
                    "{}{}{}",
                    when(deploy.login, ", with a login"),
                    when(deploy.canary, ", as a canary"),
                    when(deploy.no_wait, ", without waiting")
                )
            }
            Action::SetVariable(app) => write!(f, "set a variable of {app}"),
            Action::SetSecret { rejected, rotate } => {
                let verb = if *rotate { "rotate" } else { "set" };
                write!(
                    f,
                    "{verb} the secret{}",
                    when(*rejected, " to a rejected value")
                )
            }
            Action::Restart(app) => write!(f, "restart {app}"),
            Action::Scale(app, replicas) => write!(f, "scale {app} to {replicas}"),
            Action::Stop(app) => write!(f, "stop {app}"),
            Action::RollBack(app, Rollback::Deploy) => write!(f, "roll back the deploy of {app}"),
            Action::RollBack(app, extent @ (Rollback::Release(to) | Rollback::Code(to))) => {
                let code = when(matches!(extent, Rollback::Code(_)), "the code of ");
                let to = to.map(|to| format!(" to {to}")).unwrap_or_default();
                write!(f, "roll back {code}{app}{to}")
            }
            Action::Promote(app) => write!(f, "promote {app}"),
            Action::Abort(app) => write!(f, "abort {app}"),
            Action::BackUp => write!(f, "back up store"),
            Action::BackUpStopped => write!(f, "stop store for a backup"),
            Action::Upgrade => write!(f, "upgrade the cluster"),
            Action::Restore => write!(f, "restore store"),
            Action::ReadLogs => write!(f, "read the logs"),
            Action::FullLogDisk(true) => write!(f, "fill the disk of the log history"),
            Action::FullLogDisk(false) => write!(f, "free the disk of the log history"),
            Action::RestartServer => write!(f, "restart the server"),
            Action::RestartAgent => write!(f, "restart the agent"),
            Action::LoseHost(seconds) => write!(f, "lose the host for {seconds}s"),
            Action::RebootHost(seconds) => write!(f, "drain and reboot the host for {seconds}s"),
            Action::Outage(on) => write!(f, "outage {}", if *on { "begins" } else { "ends" }),
            Action::Traffic(on) => write!(f, "traffic {}", if *on { "on" } else { "off" }),
            Action::Wait(seconds) => write!(f, "wait {seconds}s"),
            Action::Recover => write!(f, "follow the next steps, then repair"),
        }
    }
}
