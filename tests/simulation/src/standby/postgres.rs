//! A model of PostgreSQL's streaming replication, and of clients that commit by the service name.

use optimus_core::standby::Link;
use optimus_core::state::CopyId;

use super::world::{HOSTS, Host, Message, SECOND, Tick, World};
use super::{Rule, Violation};

/// Silence after which either end closes a replication connection.
const REPLICATION_TIMEOUT: Tick = 10 * SECOND;
/// The number of records that a slot retains.
const SLOT_RETENTION: usize = 150;

/// Records have unique ids, so two logs that share a record also share all earlier ones.
pub type Wal = Vec<u64>;

pub fn is_prefix(prefix: &[u64], wal: &[u64]) -> bool {
    prefix.is_empty() || wal.get(prefix.len() - 1) == prefix.last()
}

#[derive(Clone, Default)]
pub struct Data {
    pub copy: CopyId,
    /// The flushed WAL.
    pub wal: Wal,
    pub replayed: usize,
    pub timeline: u32,
    /// Whether `standby.signal` exists.
    pub is_standby: bool,
    pub slot: Option<Slot>,
}

#[derive(Clone, Copy)]
pub struct Slot {
    pub name: CopyId,
    pub position: usize,
    pub is_lost: bool,
}

impl Data {
    pub fn has_slot(&self, name: CopyId) -> bool {
        self.slot
            .is_some_and(|slot| slot.name == name && !slot.is_lost)
    }
}

#[derive(Clone, Copy, Default)]
pub struct Settings {
    /// `synchronous_standby_names`.
    pub awaits: Option<CopyId>,
    /// The application name and the slot with which a standby connects.
    pub follows_as: Option<CopyId>,
}

#[derive(Default)]
pub struct Server {
    pub settings: Settings,
    /// Whether commits wait. The checkpointer derives this from the settings, some time after a reload.
    pub is_synchronous: bool,
    pub is_promoting: bool,
    /// The positions of the clients' unacknowledged commits.
    pub waiting: Vec<usize>,
    /// Commits up to this position no longer wait.
    pub released: usize,
    pub senders: Vec<Sender>,
    pub receiver: Option<Receiver>,
}

pub struct Sender {
    pub name: CopyId,
    last: Ack,
    heard_at: Tick,
}

pub struct Receiver {
    connection: u64,
    upstream: usize,
    unflushed: Wal,
    heard_at: Tick,
}

#[derive(Clone, Copy)]
pub struct Ack {
    connection: u64,
    flushed: usize,
    replayed: usize,
}

impl Host {
    /// Returns the server and its data, if it runs and has left recovery.
    pub fn primary(&self) -> Option<(&Server, &Data)> {
        let data = self.data.as_ref().filter(|data| !data.is_standby)?;
        Some((self.server.as_ref()?, data))
    }

    pub fn running(&mut self) -> Option<(&mut Server, &mut Data)> {
        self.server.as_mut().zip(self.data.as_mut())
    }
}

impl World {
    pub fn accepts_connections(&self, host: usize) -> bool {
        self.now >= self.hosts[host].until.server && self.hosts[host].primary().is_some()
    }

    /// Returns the host whose server accepts a connection to the service name.
    pub fn connect(&self, from: usize) -> Option<usize> {
        self.hosts[from]
            .route
            .filter(|to| self.connects(from, *to) && self.accepts_connections(*to))
    }

    /// Writes a record, and returns the position after it.
    pub fn write_wal(&mut self, host: usize) -> Option<usize> {
        if self.has_hung(host) {
            return None;
        }
        let record = self.next_id();
        let data = self.hosts[host].data.as_mut()?;
        data.wal.push(record);
        if let Some(slot) = &mut data.slot {
            slot.is_lost |= data.wal.len() > slot.position + SLOT_RETENTION;
        }
        Some(data.wal.len())
    }

    fn senders_named(&self, host: usize, name: Option<CopyId>) -> impl Iterator<Item = &Sender> {
        let servers = self.hosts[host].server.iter();
        servers
            .flat_map(|server| &server.senders)
            .filter(move |sender| Some(sender.name) == name || !self.follows(Rule::UniqueName))
    }

    pub fn link(&self, host: usize, name: CopyId) -> Link {
        let has_slot = self.hosts[host]
            .data
            .as_ref()
            .is_some_and(|data| data.has_slot(name));
        match self.senders_named(host, Some(name)).next() {
            _ if !has_slot => Link::Lost,
            Some(Sender { last, .. }) => Link::Streaming {
                flushed: last.flushed as u64,
                replayed: last.replayed as u64,
            },
            None => Link::Down,
        }
    }

    /// Returns whether a commit that began now could be acknowledged, if partitions and pauses ended.
    pub fn can_acknowledge(&self, host: usize) -> bool {
        let is_received = |sender: &Sender| {
            let mut receivers = self
                .hosts
                .iter()
                .filter_map(|host| host.server.as_ref()?.receiver.as_ref());
            receivers.any(|receiver| receiver.connection == sender.last.connection)
        };
        self.hosts[host].primary().is_some_and(|(server, _)| {
            !server.is_synchronous
                || self
                    .senders_named(host, server.settings.awaits)
                    .any(is_received)
        })
    }

    pub fn step_server(&mut self, index: usize) -> Result<(), Violation> {
        let host = &mut self.hosts[index];
        let Some(server) = host
            .server
            .as_mut()
            .filter(|_| self.now >= host.until.server)
        else {
            return Ok(());
        };
        if self.now >= host.until.checkpointer && self.rng.chance(40.0) {
            server.is_synchronous = server.settings.awaits.is_some();
        }
        server
            .senders
            .retain(|sender| self.now < sender.heard_at + REPLICATION_TIMEOUT);
        if host.primary().is_none() {
            self.replay(index);
            self.open_stream(index);
            self.stream(index);
            return Ok(());
        }
        for position in self.commit(index).unwrap_or_default() {
            self.acknowledge(index, position)?;
        }
        Ok(())
    }

    /// Lets a client begin a commit, and returns the positions of the commits that stop waiting.
    fn commit(&mut self, host: usize) -> Option<Vec<usize>> {
        let client = self.rng.range(0..HOSTS as u64) as usize;
        if self.connect(client) == Some(host) && self.rng.chance(60.0) {
            let position = self.write_wal(host)?;
            self.hosts[host].server.as_mut()?.waiting.push(position);
        }
        let (server, data) = self.hosts[host].primary()?;
        let released = match server.is_synchronous {
            true => self
                .senders_named(host, server.settings.awaits)
                .map(|sender| sender.last.flushed)
                .max()?,
            false => data.wal.len(),
        };
        let server = self.hosts[host].server.as_mut()?;
        server.released = server.released.max(released);
        let count = server
            .waiting
            .partition_point(|position| *position <= released);
        Some(server.waiting.drain(..count).collect())
    }

    fn replay(&mut self, host: usize) -> Option<()> {
        let replays_all = self.follows(Rule::ReplayBeforePromotion);
        let is_paused = self.now < self.hosts[host].until.replay;
        let (server, data) = self.hosts[host].running()?;
        if server.is_promoting && (data.replayed == data.wal.len() || !replays_all) {
            // The server receives and acknowledges WAL up to this moment.
            server.receiver = None;
            data.wal.truncate(data.replayed);
            data.is_standby = false;
            data.timeline += 1;
            self.write_wal(host);
            self.log(format!("host {host} is promoted"));
        } else if !is_paused {
            data.replayed = data
                .wal
                .len()
                .min(data.replayed + self.rng.range(0..12) as usize);
        }
        Some(())
    }

    fn open_stream(&mut self, host: usize) -> Option<()> {
        let server = self.hosts[host]
            .server
            .as_ref()
            .filter(|server| server.receiver.is_none() && !server.is_promoting)?;
        let name = server.settings.follows_as?;
        let upstream = self.connect(host)?;
        let connection = self.next_id();
        let data = self.hosts[host].data.as_ref()?;
        let (primary, source) = self.hosts[upstream].primary()?;
        let has_slot = source.has_slot(name) || !self.follows(Rule::UniqueName);
        let is_taken = primary.senders.iter().any(|sender| sender.name == name);
        if !has_slot || is_taken || !is_prefix(&data.wal, &source.wal) {
            return None;
        }
        let last = Ack {
            connection,
            flushed: data.wal.len(),
            replayed: data.replayed,
        };
        let heard_at = self.now;
        self.hosts[upstream].server.as_mut()?.senders.push(Sender {
            name,
            last,
            heard_at,
        });
        self.hosts[host].server.as_mut()?.receiver = Some(Receiver {
            connection,
            upstream,
            unflushed: vec![],
            heard_at,
        });
        Some(())
    }

    /// Flushes the WAL of the previous tick, acknowledges it, and receives more.
    fn stream(&mut self, host: usize) -> Option<()> {
        let has_space = self.now >= self.hosts[host].until.disk && !self.has_hung(host);
        let (server, data) = self.hosts[host].running()?;
        let mut receiver = server.receiver.take()?;
        let Receiver {
            connection,
            upstream,
            ..
        } = receiver;
        if has_space {
            data.wal.append(&mut receiver.unflushed);
        }
        let ack = Ack {
            connection,
            flushed: data.wal.len(),
            replayed: data.replayed,
        };
        self.send(host, upstream, Message::Ack(ack));
        let until = &self.hosts[upstream].until;
        if self.is_open(upstream, host) && self.now >= until.host.max(until.server) {
            // An early return drops the receiver, as a reset of its connection would.
            let (primary, source) = self.hosts[upstream].primary()?;
            primary
                .senders
                .iter()
                .find(|sender| sender.last.connection == connection)?;
            let unsent = source
                .wal
                .iter()
                .skip(ack.flushed + receiver.unflushed.len());
            receiver
                .unflushed
                .extend(unsent.take(self.rng.range(0..12) as usize));
            receiver.heard_at = self.now;
        }
        if self.now < receiver.heard_at + REPLICATION_TIMEOUT {
            self.hosts[host].server.as_mut()?.receiver = Some(receiver);
        }
        Some(())
    }

    pub fn receive_ack(&mut self, host: usize, ack: Ack) {
        if let Some((server, data)) = self.hosts[host].running()
            && let Some(sender) = server
                .senders
                .iter_mut()
                .find(|sender| sender.last.connection == ack.connection)
            && (ack.flushed, ack.replayed) >= (sender.last.flushed, sender.last.replayed)
        {
            sender.last = ack;
            sender.heard_at = self.now;
            if let Some(slot) = data.slot.as_mut().filter(|slot| slot.name == sender.name) {
                slot.position = ack.flushed;
            }
        }
    }
}
