//! Applies node maintenance commands: labels, pools, cordons, drains and rebalancing.

use super::*;
use crate::future_timestamps::zero_if_future;
use crate::state::Absence;

impl Applier<'_> {
    pub(super) fn change_node(&mut self, node: NodeId, change: NodeChange) -> ApplyResult {
        let Some(row) = self.state.nodes.get(&node).map(|n| Node::clone(n)) else {
            return ApplyResult::Refused(CommandError::NoSuchNode(node));
        };
        let mut new = row.clone();
        let mut cancels_drain = false;
        let move_volumes = matches!(
            change,
            NodeChange::DrainWithVolumes { .. }
                | NodeChange::DrainForMaintenance {
                    move_volumes: true,
                    ..
                }
        );
        let reboot = matches!(change, NodeChange::DrainForMaintenance { reboot: true, .. });
        let absence = match change {
            NodeChange::DrainForMaintenance { away, .. } => Some(Absence {
                since: self.at,
                duration: away,
            }),
            _ => row.drain.as_ref().and_then(|drain| drain.absence),
        };
        let detail = match change {
            NodeChange::Labels(labels) => {
                for (key, value) in labels {
                    match value {
                        Some(value) => drop(new.labels.insert(key, value)),
                        None => drop(new.labels.remove(&key)),
                    }
                }
                EventDetail::NodeLabelled
            }
            NodeChange::Pool(pool) => {
                // An explicit default must be stored to override the pool in `node.toml`.
                let keeps_default =
                    new.facts.pool.is_some() && self.state.had(crate::state::Feature::Compose);
                new.pool = pool.filter(|p| keeps_default || p.as_str() != DEFAULT_POOL);
                EventDetail::NodePoolChanged(new.pool().to_owned())
            }
            NodeChange::Cordon => {
                new.cordoned = true;
                EventDetail::NodeCordoned
            }
            NodeChange::Uncordon => {
                cancels_drain = new.drain.take().is_some();
                new.cordoned = false;
                EventDetail::NodeUncordoned
            }
            NodeChange::CancelDrain => {
                if let Some(drain) = new.drain.take() {
                    new.cordoned = drain.was_cordoned;
                    cancels_drain = true;
                }
                EventDetail::DrainCancelled
            }
            NodeChange::Drain {
                deadline,
                keep_daemons,
            }
            | NodeChange::DrainWithVolumes {
                deadline,
                keep_daemons,
            }
            | NodeChange::DrainForMaintenance {
                deadline,
                keep_daemons,
                ..
            } => {
                // A repeated request continues the drain with the new deadline.
                let was_cordoned = row.drain.as_ref().map_or(row.cordoned, |d| d.was_cordoned);
                let started_at = row
                    .drain
                    .as_ref()
                    .filter(|d| d.done_at.is_none())
                    .map_or(self.at, |d| d.started_at);
                new.drain = Some(Drain {
                    started_at,
                    deadline,
                    keep_daemons,
                    move_volumes,
                    was_cordoned,
                    done_at: None,
                    reboot,
                    absence,
                });
                new.cordoned = true;
                match deadline {
                    Some(at) if at <= self.at => EventDetail::DrainingImmediately,
                    until => EventDetail::Draining { until },
                }
            }
            NodeChange::Set {
                labels,
                pool,
                cordoned,
            } => {
                new.labels = labels.into_iter().collect();
                new.pool = pool.filter(|p| p.as_str() != DEFAULT_POOL);
                new.cordoned = cordoned;
                cancels_drain = !cordoned && new.drain.take().is_some();
                EventDetail::NodeSet
            }
        };
        if new.labels.len() > NODE_LABELS_MAX {
            return too_many("labels of a node", NODE_LABELS_MAX as u64);
        }
        if new == row {
            return self.unchanged();
        }
        let kind = if new.is_draining() && !row.is_draining() {
            EventKind::NodeDraining
        } else {
            EventKind::NodeChanged
        };
        let subject = format!("node/{}", row.facts.name);
        self.state.insert_node(new);
        if cancels_drain {
            self.cancel_migrations(node);
        }
        self.event(kind, &subject, detail, None);
        self.done()
    }

    /// Clears the migration mark of the node's allocations that should still run.
    fn cancel_migrations(&mut self, node: NodeId) {
        let flagged: Vec<_> = self
            .state
            .allocs_on(node)
            .filter(|a| a.migrate && a.run)
            .map(|a| a.id)
            .collect();
        for id in flagged {
            self.state.change_alloc(id, |row| row.migrate = false);
        }
    }

    pub(super) fn node_drained(&mut self, node: NodeId) -> ApplyResult {
        let at = self.at;
        let Some(row) = self.state.nodes.get_mut(&node).filter(|n| n.is_draining()) else {
            return self.unchanged();
        };
        let row = Arc::make_mut(row);
        let Some(drain) = &mut row.drain else {
            return self.unchanged();
        };
        drain.done_at = Some(at);
        // A slow drain must not use up the announced time. A host that is already off gets no extension.
        if row.up
            && let Some(absence) = &mut drain.absence
        {
            absence.since = at;
        }
        let subject = format!("node/{}", row.facts.name);
        let took = at.since(drain.started_at);
        self.event(
            EventKind::NodeDrained,
            &subject,
            EventDetail::Drained(took),
            None,
        );
        self.done()
    }

    pub(super) fn set_rebalance(
        &mut self,
        automatic: bool,
        moves: u32,
        every: Span,
    ) -> ApplyResult {
        let row = self.state.rebalance.unwrap_or_default();
        let new = RebalanceRow {
            automatic,
            moves,
            every,
            ..row
        };
        if self.state.rebalance == Some(new) {
            return self.unchanged();
        }
        self.state.rebalance = Some(new);
        self.event(
            EventKind::Rebalanced,
            "cluster",
            EventDetail::RebalanceSet {
                automatic,
                moves,
                every,
            },
            None,
        );
        self.done()
    }

    /// Marks allocations for migration, within the budget of the current interval. An interval starts with its first
    /// move.
    pub(super) fn mark_for_rebalance(&mut self, moves: Vec<AllocId>) -> ApplyResult {
        let mut row = self.state.rebalance.unwrap_or_default();
        let starts_interval = self.at >= zero_if_future(row.since, self.at) + row.every;
        if starts_interval {
            row.since = self.at;
            row.moved = 0;
        }
        let remaining = row.moves.saturating_sub(row.moved) as usize;
        let mut moved = 0;
        for id in moves.into_iter().take(remaining) {
            // A newer release may have bound the allocation to its node with a volume, so it could only restart there.
            let release = self
                .state
                .allocs
                .get(&id)
                .and_then(|a| self.state.release(&a.key, a.release));
            let is_movable = release.is_some_and(|r| {
                r.spec.placement.volumes.is_empty()
                    && scheduler::colocation::Colocation::of(self.state, &r.key, &r.spec)
                        .node()
                        .is_none()
            });
            moved += u32::from(is_movable && self.migrate(id));
        }
        if moved == 0 && !(starts_interval && row.automatic) {
            return self.unchanged();
        }
        row.moved += moved;
        self.state.rebalance = Some(row);
        if moved == 0 {
            return self.done();
        }
        self.event(
            EventKind::Rebalanced,
            "cluster",
            EventDetail::Rebalancing(moved),
            None,
        );
        self.done()
    }
}
