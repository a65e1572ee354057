//! Applies the reconciler's plan. Each step is validated again, because the state may have changed since the plan was
//! made.

use optimus_common::protocol::RELEASE_SLOT;
use optimus_common::spec::Kind;

use super::*;
use crate::state::{Device, EnvironmentKey};

impl Applier<'_> {
    pub(super) fn apply_plan(&mut self, plan: Plan) -> ApplyResult {
        let Plan {
            place,
            stop,
            forget,
            deployments,
            remove,
            adopt,
            drain,
            migrate,
            share,
        } = plan;
        let mut changed = false;
        for id in migrate {
            // Skip the migration if the drain has been cancelled.
            let drains = |alloc: &Arc<Alloc>| {
                self.state
                    .nodes
                    .get(&alloc.node)
                    .is_some_and(|n| n.is_draining())
            };
            changed |= self.state.allocs.get(&id).is_some_and(drains) && self.migrate(id);
        }
        for (id, release) in adopt {
            changed |= self.adopt(id, release);
        }
        for id in drain {
            let at = self.at;
            let index = self.index;
            let drained = self.update_running_alloc(id, |a| {
                let first = a.draining_since.is_none();
                a.draining_since = a.draining_since.or(Some(at));
                a.unrouted_at = a.unrouted_at.or(Some(index));
                first
            });
            if drained && let Some(key) = self.state.allocs.get(&id).map(|a| a.key.clone()) {
                self.bump_endpoints(&key);
            }
            changed |= drained;
        }
        let stopped = stop
            .iter()
            .filter_map(|(id, _)| Some(&self.state.allocs.get(id)?.key));
        let watched = self.watched_among(stopped.chain(place.iter().map(|new| &new.key)));
        for (id, reason) in stop {
            changed |= self.stop_alloc(id, reason);
        }
        for placement in with_injected_order(place) {
            let lender = share.iter().find(|(new, _)| *new == placement.alloc);
            changed |= self.place(placement, lender.map(|(_, old)| *old));
        }
        self.update_watch_clocks(watched);
        for step in deployments {
            changed |= self.deployment_step(step);
        }
        for id in forget {
            if self.state.allocs.get(&id).is_some_and(|a| a.has_ended()) {
                self.state.remove_alloc(id);
                changed = true;
            }
        }
        for key in remove {
            changed |= self.finish_removal(&key);
        }
        if changed {
            self.done()
        } else {
            self.unchanged()
        }
    }

    /// Places a replica. It may share the reservation of `lender`.
    fn place(&mut self, placement: Placement, lender: Option<AllocId>) -> bool {
        if placement.index == RELEASE_SLOT {
            return self.place_release_step(placement);
        }
        let Placement {
            alloc,
            key,
            index,
            release,
            node,
            ports,
        } = placement;
        if !self.is_placement_desired(&key, index, release, node)
            || self.state.allocs.contains_key(&alloc)
        {
            return false; // The state has changed since the plan was made, or the plan was proposed twice.
        }
        // A slot holds one allocation per release. Those on unreachable nodes may be replaced.
        let is_up = |node: &NodeId| self.state.nodes.get(node).is_some_and(|n| n.up);
        if !is_injected("plan-unchecked")
            && self
                .state
                .allocs_in_slot(&key, index)
                .any(|a| a.run && !a.is_leaving() && a.release == release && is_up(&a.node))
        {
            return false;
        }
        let Some(spec) = self.state.release(&key, release).map(|r| r.spec.clone()) else {
            return false;
        };
        // A node that has returned since the plan was made may be running its allocation again.
        if spec.placement.exclusive
            && self
                .state
                .allocs_in_slot(&key, index)
                .any(|a| !a.has_ended() && is_up(&a.node))
        {
            return false;
        }
        let lender = lender.and_then(|id| self.state.allocs.get(&id));
        let fits = match lender.filter(|old| old.node == node && old.key == key) {
            Some(old) => scheduler::fits_beside(self.state, old, &spec, Some(&ports), self.at),
            None => scheduler::fits(self.state, node, &key, &spec, Some(&ports), self.at),
        };
        if fits.is_err() {
            return false;
        }
        if spec.database.is_some() && !self.place_instance(&key, spec.has_standby(), index, node) {
            return false;
        }
        if spec.placement.exclusive {
            // The allocations on unreachable nodes have been fenced, and must not restart when their nodes return.
            let fenced: Vec<AllocId> = self
                .state
                .allocs_in_slot(&key, index)
                .filter(|a| a.run && !a.has_ended())
                .map(|a| a.id)
                .collect();
            for id in fenced {
                self.stop_alloc(id, Reason::Replaced { release });
            }
        }
        let devices = scheduler::assign_devices(self.state, node, &spec);
        self.create_alloc(
            Placement {
                alloc,
                key,
                index,
                release,
                node,
                ports,
            },
            devices,
        );
        true
    }

    fn create_alloc(&mut self, placement: Placement, devices: Vec<Device>) {
        let Placement {
            alloc,
            key,
            index,
            release,
            node,
            ports,
        } = placement;
        let row = Alloc {
            id: alloc,
            key: key.clone(),
            index,
            release,
            node,
            ports,
            devices,
            run: true,
            stop_reason: None,
            created_at: self.at,
            status: None,
            migrate: false,
            draining_since: None,
            unrouted_at: None,
            one_off: None,
        };
        let subject = row.subject();
        self.state.insert_alloc(row);
        self.create_missing_volumes(&key, release, node);
        self.record_local_data(&key, release, node);
        let name = self
            .state
            .nodes
            .get(&node)
            .map_or_else(String::new, |n| n.facts.name.clone());
        self.count_attempt(&key, index);
        self.event(
            EventKind::ReplicaPlaced,
            &subject,
            EventDetail::ReplicaPlaced {
                release,
                node: name,
            },
            None,
        );
    }

    /// Places a release command and records it in the deployment's row, so that no second one is ever placed.
    fn place_release_step(&mut self, placement: Placement) -> bool {
        let Placement {
            alloc,
            key,
            release,
            node,
            ..
        } = placement;
        let Some(workload) = self
            .state
            .workloads
            .get(&key)
            .filter(|w| !w.stopped && w.release == release)
            .cloned()
        else {
            return false;
        };
        let Some(deployment) = self.running_deployment(&workload) else {
            return false;
        };
        let id = deployment.id;
        let spec = self
            .state
            .release(&key, release)
            .and_then(|r| r.spec.release_step());
        let can_start = deployment.release == release
            && deployment.release_step.is_none()
            && deployment.paused.is_none();
        let is_desired = can_start
            && crate::deployments::awaits_release_command(self.state, &workload, &deployment);
        let Some(spec) = spec
            .filter(|spec| scheduler::fits(self.state, node, &key, spec, None, self.at).is_ok())
        else {
            return false;
        };
        if !is_desired || !deployment.phase.is_forward() || self.state.allocs.contains_key(&alloc) {
            return false;
        }
        if let Some(row) = self.state.deployments.get_mut(&id) {
            Arc::make_mut(row).release_step = Some(alloc);
        }
        let devices = scheduler::assign_devices(self.state, node, &spec);
        self.create_alloc(
            Placement {
                alloc,
                key,
                index: RELEASE_SLOT,
                release,
                node,
                ports: vec![],
            },
            devices,
        );
        true
    }

    /// Returns whether a replica of the release is still desired in this slot and on this node.
    fn is_placement_desired(
        &self,
        key: &WorkloadKey,
        index: u32,
        release: u64,
        node: NodeId,
    ) -> bool {
        let Some(workload) = self.state.workloads.get(key).filter(|w| !w.stopped) else {
            return false;
        };
        match self.state.release(key, release).map(|r| r.spec.kind) {
            Some(Kind::Service) => self.slot_accepts_release(workload, index, release),
            Some(Kind::Daemon) => {
                let is_previous_release = || {
                    self.deployment_keeping_previous(workload)
                        .is_some_and(|d| d.from_release == Some(release))
                };
                // A node runs one replica of a daemon, so the old one must end first.
                let is_free = || {
                    !self
                        .state
                        .replicas_on(node)
                        .any(|a| a.key == *key && !a.has_ended())
                };
                (workload.release == release || is_previous_release()) && is_free()
            }
            Some(Kind::Job) => self.state.run_of_slot(key, index).is_some_and(|run| {
                run.phase == RunPhase::Active
                    && run.release == release
                    && !run.done.contains(&index)
            }),
            None => false,
        }
    }

    /// Returns whether a service's slot should hold this release: the target, or the previous release while it is kept.
    fn slot_accepts_release(&self, workload: &Workload, index: u32, release: u64) -> bool {
        let keeping_previous = self.deployment_keeping_previous(workload);
        (workload.release == release && index < workload.replicas)
            || keeping_previous.is_some_and(|d| {
                d.from_release == Some(release)
                    && index
                        < d.from_replicas
                            .unwrap_or(workload.replicas)
                            .max(workload.replicas)
            })
    }

    /// Returns the newest deployment if replicas of its previous release may still be placed.
    pub(super) fn deployment_keeping_previous(
        &self,
        workload: &Workload,
    ) -> Option<&Arc<Deployment>> {
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        newest.filter(|d| crate::state::keeps_previous_release(workload, d))
    }

    /// Marks an allocation for replacement on another node.
    pub(super) fn migrate(&mut self, id: AllocId) -> bool {
        self.update_running_alloc(id, |a| !std::mem::replace(&mut a.migrate, true))
    }

    /// Modifies an allocation that should run. `change` returns whether it changed anything.
    fn update_running_alloc(
        &mut self,
        id: AllocId,
        change: impl FnOnce(&mut Alloc) -> bool,
    ) -> bool {
        if !self.state.allocs.get(&id).is_some_and(|row| row.run) {
            return false;
        }
        let mut changed = false;
        self.state.change_alloc(id, |row| changed = change(row));
        changed
    }

    /// Switches a running allocation to another release in place.
    fn adopt(&mut self, id: AllocId, release: u64) -> bool {
        let Some(alloc) = self
            .state
            .allocs
            .get(&id)
            .filter(|a| a.run && a.release != release)
            .cloned()
        else {
            return false;
        };
        let (Some(old), Some(new)) = (
            self.state.release(&alloc.key, alloc.release),
            self.state.release(&alloc.key, release),
        ) else {
            return false;
        };
        let is_target = self
            .state
            .workloads
            .get(&alloc.key)
            .is_some_and(|w| w.release == release);
        if !is_target
            || !crate::state::can_update_in_place(self.state, old, new)
            || !scheduler::fits_resized(self.state, &alloc, &old.spec, &new.spec)
        {
            return false;
        }
        self.update_running_alloc(id, |a| {
            a.release = release;
            true
        });
        self.event(
            EventKind::ReplicaUpdated,
            &alloc.subject(),
            EventDetail::ReplicaUpdated(release),
            None,
        );
        true
    }

    pub(super) fn stop_alloc(&mut self, id: AllocId, reason: Reason) -> bool {
        if !self.state.allocs.get(&id).is_some_and(|row| row.run) {
            return false;
        }
        // The reconciler is moving a replica that its agent would otherwise keep retrying.
        let is_relocation = scheduler::avoids_node_faults(self.state)
            && scheduler::is_node_fault(self.state, &reason);
        self.state.change_alloc(id, |row| {
            row.run = false;
            row.stop_reason = Some(reason);
        });
        let Some(row) = self.state.allocs.get(&id).cloned() else {
            return false;
        };
        if row.is_ready() && crate::endpoints::has_ports(self.state, &row) {
            self.bump_endpoints(&row.key);
        }
        if (row.phase() == Phase::Failed || is_relocation) && !row.migrate && !row.is_one_off() {
            self.record_slot_failure(&row);
        }
        true
    }

    /// Records that an allocation failed for good on its node, so that replacements back off.
    fn record_slot_failure(&mut self, row: &Alloc) {
        let ports = self
            .state
            .release(&row.key, row.release)
            .map_or(&[][..], |release| release.spec.ports.as_slice());
        let is_fixed = |port: u16| {
            scheduler::avoids_node_faults(self.state) && ports.iter().any(|p| p.fixed == Some(port))
        };
        // The next allocation gets another dynamic port, so the node need not be avoided.
        let dynamic_port_taken = matches!(row.status.as_ref().and_then(|s| s.reason.as_ref()), Some(Reason::PortTaken { port, .. }) if !is_fixed(*port));
        let slot = (row.key.clone(), row.index);
        let existing = self.state.failures.get(&slot).cloned();
        let own = existing.as_ref().and_then(|f| f.for_release(row.release));
        let (count, mut nodes) = own.map_or((0, vec![]), |f| (f.count, f.nodes.clone()));
        if !dynamic_port_taken {
            nodes.retain(|node| *node != row.node);
            nodes.push(row.node);
            nodes.drain(..nodes.len().saturating_sub(FAILED_NODES_KEPT));
        }
        let other = existing.and_then(|f| {
            if f.release == row.release {
                f.other
            } else {
                Some(Box::new(SlotFailures { other: None, ..f }))
            }
        });
        let failures = SlotFailures {
            release: row.release,
            count: count.saturating_add(1),
            last_at: self.at,
            nodes,
            other,
        };
        self.state.failures.insert(slot, failures);
    }

    /// Completes a workload's removal once no reachable node has one of its allocations. A node that returns later does
    /// not find them in its desired set and stops them.
    pub(super) fn finish_removal(&mut self, key: &WorkloadKey) -> bool {
        let is_up = |node: &NodeId| self.state.nodes.get(node).is_some_and(|n| n.up);
        let is_finished = self.state.workloads.get(key).is_some_and(|w| w.removing)
            && self
                .state
                .all_allocs_of(key)
                .all(|a| a.has_ended() || !is_up(&a.node));
        if !is_finished {
            return false;
        }
        let allocs: Vec<AllocId> = self.state.all_allocs_of(key).map(|a| a.id).collect();
        for id in allocs {
            self.state.remove_alloc(id);
        }
        self.retain_database(key);
        let all = (key.clone(), 0)..=(key.clone(), u64::MAX);
        let releases: Vec<u64> = self
            .state
            .releases
            .range(all)
            .map(|((_, n), _)| *n)
            .collect();
        for number in releases {
            self.state.releases.remove(&(key.clone(), number));
        }
        let deployments: Vec<_> = self.state.deployments_of(key).map(|d| d.id).collect();
        for id in deployments {
            self.state.remove_deployment(id);
        }
        self.forget_job(key);
        self.forget_failures(key, 0);
        self.state.remove_workload(key);
        self.remove_alert_rules(&optimus_common::model::alerts::AlertScope::of_workload(key));
        self.state.routes.remove(key);
        self.forget_backups(key);
        self.forget_recommendations(&optimus_common::model::council::CouncilSubject::Workload(
            key.clone(),
        ));
        self.event(
            EventKind::WorkloadRemoved,
            &key.to_string(),
            EventDetail::Removed,
            None,
        );
        self.prune_environment(&EnvironmentKey::for_workload(key));
        true
    }

    /// Drops the failure records of all slots from `first` on.
    pub(super) fn forget_failures(&mut self, key: &WorkloadKey, first: u32) {
        let slots = (key.clone(), first)..=(key.clone(), u32::MAX);
        let slots: Vec<_> = self
            .state
            .failures
            .range(slots)
            .map(|(slot, _)| slot.clone())
            .collect();
        for slot in slots {
            self.state.failures.remove(&slot);
        }
    }
}

/// Returns the placements unchanged, unless the injected bug `hash-order-in-apply` reorders them.
#[allow(clippy::disallowed_types)] // The injected bug is exactly this use of `HashMap`.
fn with_injected_order(placements: Vec<Placement>) -> Vec<Placement> {
    if !is_injected("hash-order-in-apply") {
        return placements;
    }
    let by_id: std::collections::HashMap<AllocId, Placement> =
        placements.into_iter().map(|p| (p.alloc, p)).collect();
    by_id.into_values().collect()
}
