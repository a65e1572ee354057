//! A model of `standby.sh` and `standby_watch.sh` in `agent/src/database`.

use optimus_core::standby::{Action, Instruction, Link, PendingCommit, Report};
use optimus_core::state::CopyId;

use super::Rule;
use super::leader::time;
use super::postgres::{Data, Server, Settings, Slot};
use super::world::{CONTROL, Host, Message, SECOND, Tick, World};

/// The number of sessions on a host. A further one ends the least recently used.
const SESSIONS_MAX: usize = 4;

#[derive(Clone)]
pub struct RoleFile {
    owner: u64,
    pub instruction: Instruction,
    pub settings: Settings,
}

impl RoleFile {
    pub fn is_primary(&self) -> bool {
        use Action::*;
        matches!(
            self.instruction.action,
            Adopt | Alone | Verify | Sync | Flush
        )
    }
}

/// A running `pg_rewind` or `pg_basebackup`.
pub struct Rebuild {
    copy: CopyId,
    source: usize,
    ends_at: Tick,
}

pub struct Session {
    id: u64,
    /// The version whose action this session has completed.
    completed: Option<u64>,
    /// The start of the probe's commit, until it has returned.
    commit_began: Option<Tick>,
    request: Option<Request>,
}

/// An unanswered instruction.
struct Request {
    /// The role to act on. Another session may have stored a newer one since.
    role: Option<RoleFile>,
    report: Report,
    probe: bool,
    only_reports: bool,
    received_at: Tick,
    /// The WAL position that the action waits for.
    target: Option<usize>,
}

enum Progress {
    Waiting,
    Done,
}

impl Host {
    pub fn kill_replica(&mut self) {
        self.server = None;
        self.rebuild = None;
        self.sessions.clear();
    }

    pub fn data_copy(&self) -> CopyId {
        self.data.as_ref().map_or(0, |data| data.copy)
    }

    fn own_role(&self) -> Option<&RoleFile> {
        self.role
            .as_ref()
            .filter(|role| Some(role.owner) == self.alloc)
    }

    fn reload(&mut self) -> Option<()> {
        self.server.as_mut()?.settings = self.role.as_ref()?.settings;
        Some(())
    }
}

impl World {
    pub fn step_script(&mut self, host: usize) {
        self.supervise(host);
        let mut sessions = std::mem::take(&mut self.hosts[host].sessions);
        for session in &mut sessions {
            if let Some(report) = self.answer(host, session) {
                self.send(
                    host,
                    CONTROL,
                    Message::Report {
                        session: session.id,
                        report,
                    },
                );
            }
        }
        self.hosts[host].sessions = sessions;
    }

    /// Gets the data that the role names, and runs the server on it.
    fn supervise(&mut self, index: usize) -> Option<()> {
        let starts_synchronous = self.follows(Rule::StartSynchronous);
        let checks_identity = self.follows(Rule::CopyIdentity);
        let host = &mut self.hosts[index];
        let role = host.own_role()?;
        let Instruction { action, copy, .. } = role.instruction;
        let settings = role.settings;
        if host.rebuild.is_some() {
            return self.continue_rebuild(index);
        }
        if self.now < host.until.start || self.rng.chance(50.0) {
            return None;
        }
        if host.data_copy() == copy {
            host.server.get_or_insert_with(|| Server {
                settings,
                is_synchronous: settings.awaits.is_some() && starts_synchronous,
                ..Server::default()
            });
            return Some(());
        }
        host.server = None;
        match action {
            Action::Adopt => {
                let data = host.data.get_or_insert_with(|| Data {
                    timeline: 1,
                    ..Data::default()
                });
                if !data.is_standby {
                    data.copy = copy;
                }
            }
            Action::Rebuild => self.begin_rebuild(index, copy)?,
            _ if !checks_identity => host.data.as_mut()?.copy = copy,
            _ => {}
        }
        Some(())
    }

    fn begin_rebuild(&mut self, host: usize, copy: CopyId) -> Option<()> {
        let source = self.connect(host)?;
        self.hosts[source]
            .data
            .as_ref()?
            .slot
            .filter(|slot| slot.name == copy)?;
        // An interrupted rewind leaves useless data, while a base backup keeps the old data until its end.
        let rewound = self.hosts[host].data.take_if(|data| !data.is_standby);
        self.reach(if rewound.is_some() {
            "rewind"
        } else {
            "base backup"
        });
        let ends_at = self.now + self.rng.range(2..3 * SECOND);
        self.hosts[host].rebuild = Some(Rebuild {
            copy,
            source,
            ends_at,
        });
        Some(())
    }

    fn continue_rebuild(&mut self, host: usize) -> Option<()> {
        let rebuild = self.hosts[host].rebuild.take()?;
        if self.connect(host)? != rebuild.source || self.now < self.hosts[host].until.disk {
            return None;
        }
        if self.now < rebuild.ends_at {
            self.hosts[host].rebuild = Some(rebuild);
            return None;
        }
        let source = self.hosts[rebuild.source].data.clone()?;
        self.hosts[host].data = Some(Data {
            copy: rebuild.copy,
            replayed: source.slot?.position,
            is_standby: true,
            slot: None,
            ..source
        });
        Some(())
    }

    pub fn receive_instruction(
        &mut self,
        index: usize,
        id: u64,
        alloc: u64,
        instruction: Instruction,
    ) {
        if self.hosts[index].alloc != Some(alloc) {
            return;
        }
        // On a hung disk, only an open session can answer, and only if it has nothing to store.
        let host = &self.hosts[index];
        let is_repeated = host.sessions.iter().any(|session| session.id == id)
            && host
                .own_role()
                .is_some_and(|role| role.instruction.version >= instruction.version);
        if self.has_hung(index) && !is_repeated {
            return;
        }
        let probe = instruction.probe;
        let only_reports = instruction.action == Action::Report;
        let error = self.store_role(index, alloc, instruction).err();
        let host = &mut self.hosts[index];
        let copy = host.data_copy();
        let mut report = Report {
            copy,
            error,
            ..Report::default()
        };
        if let Some(role) = &host.role {
            report.version = role.instruction.version;
            report.epoch = role.instruction.epoch;
            report.is_primary = role.is_primary() && role.instruction.copy == copy;
            report.awaits = role.settings.awaits.filter(|_| report.is_primary);
        }
        let role = host
            .own_role()
            .filter(|role| role.instruction.copy == copy && role.settings.follows_as.is_none())
            .cloned();
        let known = host.sessions.iter().position(|session| session.id == id);
        let known = known.map(|at| host.sessions.remove(at));
        let completed = known.as_ref().and_then(|session| session.completed);
        let commit_began = known.and_then(|session| session.commit_began.filter(|_| probe));
        if host.sessions.len() == SESSIONS_MAX {
            host.sessions.remove(0);
        }
        let request = Some(Request {
            role,
            report,
            probe,
            only_reports,
            received_at: self.now,
            target: None,
        });
        host.sessions.push(Session {
            id,
            completed,
            commit_began,
            request,
        });
    }

    fn store_role(
        &mut self,
        host: usize,
        owner: u64,
        instruction: Instruction,
    ) -> Result<(), String> {
        let Instruction {
            version,
            action,
            copy,
            standby_copy,
            ..
        } = instruction;
        let stored = self.hosts[host]
            .own_role()
            .map_or(0, |role| role.instruction.version);
        if action == Action::Report || version == stored {
            return Ok(());
        }
        if version < stored && self.follows(Rule::IgnoreOlderInstructions) {
            self.reach(if action == Action::Alone {
                "old grant to commit alone"
            } else {
                "old instruction"
            });
            return Ok(());
        }
        if self.now < self.hosts[host].until.disk {
            return Err("the disk is full".into());
        }
        let settings = Settings {
            awaits: match action {
                Action::Adopt | Action::Alone => None,
                Action::Verify | Action::Sync | Action::Flush => Some(standby_copy),
                _ => self.follows(Rule::WaitForConfirmation).then_some(0),
            },
            follows_as: matches!(action, Action::Rebuild | Action::Follow).then_some(copy),
        };
        self.log(format!("host {host} stores {instruction}"));
        let role = Some(RoleFile {
            owner,
            instruction,
            settings,
        });
        if action == Action::Alone {
            self.hosts[host].alone_role.clone_from(&role);
        }
        self.hosts[host].role = role;
        Ok(())
    }

    /// Works on a session's request, and returns the report once it is complete.
    fn answer(&mut self, host: usize, session: &mut Session) -> Option<Report> {
        let request = session.request.as_mut()?;
        let version = Some(request.report.version);
        let is_hanging = request.role.is_some() && self.now < self.hosts[host].until.server;
        if is_hanging && self.now < request.received_at + 3 * SECOND {
            return None;
        }
        if session.completed != version && !request.only_reports {
            match self.complete_action(host, request) {
                Some(Progress::Waiting) => return None,
                Some(Progress::Done) => session.completed = version,
                None => {}
            }
        }
        let reaches_primary = request.probe.then(|| self.connect(host).is_some());
        if reaches_primary == Some(false)
            && self.now < request.received_at + 2 * SECOND
            && self.rng.chance(90.0)
        {
            return None;
        }
        let Request {
            role, mut report, ..
        } = session.request.take()?;
        report.reaches_primary = reaches_primary;
        report.is_blocked = self.has_hung(host);
        if reaches_primary.is_some() {
            report.commit = self.commit_on_primary(host, session);
        }
        if let Some(role) = role.filter(|_| self.accepts_connections(host)) {
            let (server, data) = self.hosts[host].primary()?;
            if server.settings.awaits != role.settings.awaits {
                session.completed = None;
            }
            report.position = Some(data.wal.len() as u64);
            report.timeline = data.timeline;
            report.link = self.link(host, role.instruction.standby_copy);
            report.is_done = session.completed == version;
        }
        Some(report)
    }

    /// Starts the commit of a standby's probe, or returns its state.
    fn commit_on_primary(&self, host: usize, session: &mut Session) -> Option<PendingCommit> {
        let role = self.hosts[host].own_role()?;
        if role.instruction.action != Action::Follow {
            return None;
        }
        let Some(began) = session.commit_began else {
            session.commit_began = Some(self.now);
            return Some(PendingCommit::Connecting(time(0)));
        };
        let is_waiting = self.connect(host).is_some_and(|to| self.has_hung(to));
        session.commit_began = is_waiting.then_some(began);
        is_waiting.then(|| PendingCommit::Committing(time(self.now - began)))
    }

    /// Returns `None` if the action has failed, so that the next instruction retries it.
    fn complete_action(&mut self, host: usize, request: &mut Request) -> Option<Progress> {
        let Instruction {
            action,
            standby_copy,
            ..
        } = request.role.as_ref()?.instruction;
        let waiting = (self.now < request.received_at + SECOND).then_some(Progress::Waiting);
        match (action, self.accepts_connections(host)) {
            (Action::Sync, true) => self.hosts[host].reload().map(|()| Progress::Done),
            (Action::Promote, true) => Some(Progress::Done),
            (Action::Promote, false) => {
                self.hosts[host].server.as_mut()?.is_promoting = true;
                waiting
            }
            (Action::Verify, true) => self.verify(host, request, standby_copy).or(waiting),
            (Action::Adopt | Action::Alone, true) => {
                self.hosts[host].reload();
                let progress = self.probe_commit(host, request)?;
                if matches!(progress, Progress::Done) {
                    self.replace_slot(host, standby_copy);
                }
                Some(progress)
            }
            (Action::Flush, true) => {
                if request.target.is_none() {
                    self.hosts[host].server.as_mut()?.waiting.clear();
                }
                self.probe_commit(host, request)
            }
            _ => None,
        }
    }

    fn probe_commit(&mut self, host: usize, request: &mut Request) -> Option<Progress> {
        if request.target.is_none() {
            request.target = self.write_wal(host);
        }
        let is_released = self.hosts[host].server.as_ref()?.released >= request.target?;
        Some(if is_released {
            Progress::Done
        } else {
            Progress::Waiting
        })
    }

    fn replace_slot(&mut self, host: usize, name: CopyId) {
        if let Some((server, data)) = self.hosts[host].running()
            && data.slot.is_none_or(|slot| slot.name != name)
        {
            server.senders.clear();
            data.slot = (name != 0).then_some(Slot {
                name,
                position: data.wal.len(),
                is_lost: false,
            });
        }
    }

    fn verify(&mut self, host: usize, request: &mut Request, name: CopyId) -> Option<Progress> {
        self.hosts[host].reload();
        let has_waited = self.hosts[host].server.as_ref()?.is_synchronous;
        if request.target.is_none() && (has_waited || !self.follows(Rule::SeeCommitWait)) {
            request.target = self.write_wal(host);
        }
        let target = request.target? as u64;
        let has_flushed =
            matches!(self.link(host, name), Link::Streaming { flushed, .. } if flushed >= target);
        (has_flushed || !self.follows(Rule::FlushEarlierWal)).then_some(Progress::Done)
    }
}
