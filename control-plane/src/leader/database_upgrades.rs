//! The leader task that ends the phases of database upgrades. [`optimus_core::databases::upgrade`] makes the decisions.

use std::time::Duration;

use optimus_common::DeploymentId;
use optimus_core::databases::upgrade;
use optimus_core::state::{Command, DatabaseChange, UpgradeChange};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::store::Store;

pub struct UpgradeTask;

impl LeaderTask for UpgradeTask {
    const NAME: &'static str = "database upgrades";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(100),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = ();

    fn is_active(&self, store: &Store) -> bool {
        store.status().is_leader && !store.state().is_in_recovery_hold()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        for (key, row) in &state.databases.upgrades {
            let Some(result) = upgrade::phase_result(&state, key, store.env.clock.now()) else {
                continue;
            };
            let change = DatabaseChange::Upgrade(UpgradeChange::Advance {
                phase: row.phase,
                release: state.workload(key).map_or(0, |workload| workload.release),
                error: result.err(),
                deployment: DeploymentId(store.env.new_id()),
            });
            let command = Command::Database {
                key: key.clone(),
                change,
            };
            if let Err(error) = store.propose_as_leader(command).await {
                tracing::debug!(database = %key, %error, "failed to advance an upgrade");
            }
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {}
}
