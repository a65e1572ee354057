//! Tests of the whole Raft layer, with a small key-value state machine in place of the core.
#![allow(clippy::unwrap_used)]

mod cluster;
mod forward;
mod forward_faults;
mod forward_property;
mod full_disk;
mod offline;
mod single;
mod suite;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::codec;
use optimus_test_support::until;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{Capture, Machine, RaftConfig, RaftNode, Tuning};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Command {
    Set {
        key: String,
        value: u64,
    },
    Add {
        key: String,
        by: u64,
    },
    /// An idempotent add.
    AddOnce {
        client: u64,
        seq: u64,
        key: String,
        by: u64,
    },
}

/// The value before and after.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Answer {
    before: Option<u64>,
    after: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct State {
    values: BTreeMap<String, u64>,
    /// Every applied command, so that lost, duplicated or reordered ones can be detected.
    history: Vec<(u64, String)>,
    /// Responses to [`Command::AddOnce`], by request id.
    #[serde(default)]
    answered: Vec<((u64, u64), Answer)>,
}

/// The state machine, and the state that it has published.
#[derive(Default)]
struct Kv {
    state: State,
    published: Arc<Mutex<(u64, State)>>,
}

impl Machine for Kv {
    type Command = Command;
    type Response = Answer;

    fn retry_safe(command: &Command) -> bool {
        matches!(command, Command::AddOnce { .. })
    }

    fn apply(&mut self, index: u64, command: Command) -> Answer {
        let request = match &command {
            Command::AddOnce { client, seq, .. } => Some((*client, *seq)),
            _ => None,
        };
        if let Some((_, response)) = self
            .state
            .answered
            .iter()
            .find(|(id, _)| Some(*id) == request)
        {
            return response.clone();
        }
        self.state.history.push((index, format!("{command:?}")));
        let (key, after): (String, Box<dyn Fn(u64) -> u64>) = match command {
            Command::Set { key, value } => (key, Box::new(move |_| value)),
            Command::Add { key, by } | Command::AddOnce { key, by, .. } => {
                (key, Box::new(move |old| old + by))
            }
        };
        let before = self.state.values.get(&key).copied();
        let after = after(before.unwrap_or(0));
        self.state.values.insert(key, after);
        let response = Answer { before, after };
        self.state
            .answered
            .extend(request.map(|id| (id, response.clone())));
        response
    }

    fn snapshot(&self) -> Capture {
        let state = self.state.clone();
        Box::new(move || codec::to_msgpack(&state))
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.state = codec::from_msgpack(bytes).map_err(|e| e.to_string())?;
        Ok(())
    }

    fn version_error(&self) -> Option<String> {
        self.state
            .values
            .contains_key("newer")
            .then(|| "this state is for a later version".to_owned())
    }

    fn published(&mut self, index: u64) {
        *self.published.lock() = (index, self.state.clone());
    }
}

type PublishedKv = Arc<Mutex<(u64, State)>>;
type Node = RaftNode<Kv>;

fn set(key: &str, value: u64) -> Command {
    Command::Set {
        key: key.to_owned(),
        value,
    }
}

fn add(key: &str, by: u64) -> Command {
    Command::Add {
        key: key.to_owned(),
        by,
    }
}

fn add_once(client: u64, seq: u64, key: &str, by: u64) -> Command {
    Command::AddOnce {
        client,
        seq,
        key: key.to_owned(),
        by,
    }
}

async fn start(
    node_id: u64,
    disk: impl optimus_common::disk::Disk,
    tuning: Tuning,
    network: Arc<dyn crate::PeerTransport>,
) -> Result<(Node, PublishedKv), crate::StartError> {
    let machine = Kv::default();
    let published = machine.published.clone();
    let node = RaftNode::start(RaftConfig {
        node_id,
        disk: Arc::new(disk),
        machine,
        tuning,
        network,
    })
    .await?;
    Ok((node, published))
}

/// Awaits a future with a 20-second timeout.
async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future)
        .await
        .expect("within 20 s")
}
