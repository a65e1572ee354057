//! The leader task that asks registries, once a day for each tag, whether they have a newer image.
//!
//! A node makes the request, because it has the registry logins and the route to the registry.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use optimus_common::protocol::ImageInspection;
use optimus_common::spec::{REGISTRY_CHECKS_ATTRIBUTE, ResolvedImage, WorkloadSpec};
use optimus_common::{Span, WorkloadKey};
use optimus_core::image_declarations::inspecting_nodes;
use optimus_core::stack_updates::{CHECK_INTERVAL, CHECKS_PER_REGISTRY_MAX, due_checks};
use optimus_core::state::{Command, EnvironmentKey, StackChange, State};
use optimus_host::speedup::image_check_interval;

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::AgentCalls;
use crate::identity::SecretBox;
use crate::store::Store;

const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of registries that are asked at a time.
const CONCURRENT_MAX: usize = 4;

pub struct ImageCheckTask {
    pub agents: Arc<dyn AgentCalls>,
    pub secrets: Arc<dyn SecretBox>,
}

impl ImageCheckTask {
    /// Records the result even if the check fails, so that an unreachable registry is not asked again until the next day.
    async fn check(&self, store: &Store, state: &State, key: WorkloadKey) -> Option<()> {
        let mut spec =
            WorkloadSpec::clone(&state.release(&key, state.workload(&key)?.release)?.spec);
        let image = spec.recorded_image()?.clone();
        let reference = image.reference.clone();
        spec.set_recorded_image(Some(ResolvedImage {
            queries_registry: true,
            ..image
        }));
        let digests = tokio::select! {
            result = self.query(state, &key, spec) => result,
            () = store.env.clock.sleep(CHECK_TIMEOUT) => Err("the node did not respond".to_owned()),
        };
        if let Err(error) = &digests {
            tracing::warn!(workload = %key, image = reference, error, "failed to check for a newer image");
        }
        let change = StackChange::ImageChecked {
            reference,
            digests: digests.unwrap_or_default(),
        };
        let command = Command::RecordStack {
            environment: EnvironmentKey::for_workload(&key),
            change,
        };
        if let Err(error) = store.propose_as_leader(command).await {
            tracing::debug!(workload = %key, %error, "failed to record the check of an image");
        }
        Some(())
    }

    /// Returns the digests that the tag of `spec` has in its registry.
    async fn query(
        &self,
        state: &State,
        key: &WorkloadKey,
        mut spec: WorkloadSpec,
    ) -> Result<Vec<String>, String> {
        let can_check = |id: &_| {
            state.nodes.get(id).is_some_and(|node| {
                node.facts
                    .attributes
                    .contains_key(REGISTRY_CHECKS_ATTRIBUTE)
            })
        };
        let node = inspecting_nodes(state, key, &spec)
            .into_iter()
            .find(can_check)
            .ok_or("no connected node can check images")?;
        self.secrets.add_registry_login(state, key, &mut spec);
        match self
            .agents
            .inspect_image(node, &spec)
            .await
            .map_err(|error| error.to_string())?
        {
            ImageInspection::Found(found) => Ok(found
                .resolved
                .filter(|image| image.is_valid())
                .ok_or("the node sent no digest")?
                .digests),
            ImageInspection::Pulling => Err("the registry did not respond".to_owned()),
            ImageInspection::Unavailable(why) => Err(why),
        }
    }
}

impl LeaderTask for ImageCheckTask {
    const NAME: &'static str = "image checks";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(60);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let interval = image_check_interval().unwrap_or(CHECK_INTERVAL.as_duration());
        let state = store.state();
        let due = due_checks(
            &state,
            store.env.clock.now(),
            Span::secs(interval.as_secs()),
        );
        let checks = stream::iter(due).map(|key| self.check(store, &state, key));
        checks.buffer_unordered(CONCURRENT_MAX).count().await;
        NextPass::after(interval / CHECKS_PER_REGISTRY_MAX)
    }

    fn reset(&mut self) {}
}
