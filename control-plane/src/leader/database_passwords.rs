//! The leader task that has databases apply their new passwords. The step is idempotent, so any leader can repeat it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use optimus_common::attach::{AttachExit, AttachRequest};
use optimus_common::spec::database::{command, password_secret};
use optimus_common::{DeploymentId, WorkloadKey};
use optimus_core::databases;
use optimus_core::state::{Command, DatabaseChange, SecretKey};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::{AgentCalls, call_replica};
use crate::identity::SecretBox;
use crate::store::Store;

const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub struct PasswordTask {
    agents: Arc<dyn AgentCalls>,
    secrets: Arc<dyn SecretBox>,
    /// The failures that were logged since the last pass without rotations.
    logged: BTreeSet<(WorkloadKey, String)>,
}

impl PasswordTask {
    pub fn new(agents: Arc<dyn AgentCalls>, secrets: Arc<dyn SecretBox>) -> Self {
        PasswordTask {
            agents,
            secrets,
            logged: BTreeSet::new(),
        }
    }

    async fn change(&self, store: &Store, key: &WorkloadKey, version: u64) -> Result<(), String> {
        let state = store.state();
        let replica = databases::ready_replica(&state, key).ok_or("the database is not ready")?;
        let secret = SecretKey::for_workload(key, &password_secret(&key.workload));
        let sealed = state
            .secrets
            .get(&secret)
            .and_then(|row| row.versions.iter().find(|sealed| sealed.number == version));
        let password = self
            .secrets
            .open(&state, &secret, sealed.ok_or("the password is missing")?);
        let password = password.map_err(|error| error.to_string())?;
        let request = AttachRequest::Exec {
            argv: command(&["change-password"]),
            terminal: None,
        };
        let (exit, output) = tokio::select! {
            reply = call_replica(&*self.agents, replica, &request, password.reveal().as_bytes()) => reply.map_err(|error| error.to_string())?,
            () = store.env.clock.sleep(CHANGE_TIMEOUT) => return Err("the database did not respond".into()),
        };
        if exit != AttachExit::Code(0) {
            let output = String::from_utf8_lossy(&output).replace(password.reveal(), "***");
            return Err(format!("{exit:?}: {}", output.trim()));
        }
        let state = store.state();
        let clients = databases::clients(&state, key);
        let deployments = clients
            .map(|client| (client.workload.clone(), DeploymentId(store.env.new_id())))
            .collect();
        let change = DatabaseChange::PasswordChanged {
            version,
            deployments,
        };
        let proposed = store
            .propose(Command::Database {
                key: key.clone(),
                change,
            })
            .await;
        proposed.map(drop).map_err(|error| error.to_string())
    }
}

impl LeaderTask for PasswordTask {
    const NAME: &'static str = "database passwords";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(200),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let rotations = store.state().databases.rotations.clone();
        if rotations.is_empty() {
            self.reset();
            return NextPass::within(Self::PERIOD);
        }
        let changes = rotations
            .iter()
            .map(|(key, rotation)| self.change(store, key, rotation.version));
        let results = join_all(changes.collect::<Vec<_>>()).await;
        for (key, result) in rotations.keys().zip(results) {
            if let Err(error) = result
                && self.logged.insert((key.clone(), error.clone()))
            {
                tracing::info!(database = %key, error, "the password was not changed yet; trying again");
            }
        }
        NextPass::after(RETRY_DELAY)
    }

    fn reset(&mut self) {
        self.logged.clear();
    }
}
