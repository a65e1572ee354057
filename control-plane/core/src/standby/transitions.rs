//! The state machine of a pair, and each phase's instructions.
//!
//! A promotion needs no restart. The upstream is durably removed first, and PostgreSQL stops receiving and replays all flushed
//! WAL before it opens. A restart would replay from the last checkpoint again. The promoted server waits for a standby that
//! does not exist until Raft confirms it, so the old primary can be reinstated until then.

use optimus_common::{NodeId, Timestamp};

use super::{Action, Instruction, Role};
use crate::state::{
    Handover, HandoverCause, Instance, Pair, PairHealth, PairPhase, PairRequest, Transition,
};

impl Pair {
    /// Creates a pair at a log index. Its primary takes whatever data its volume has.
    pub fn new(slot: u32, node: NodeId, index: u64, at: Timestamp) -> Pair {
        Pair {
            version: index,
            epoch: index,
            phase: PairPhase::Starting,
            since: at,
            primary: Instance {
                slot,
                node,
                copy: index,
            },
            standby: None,
            floor: 0,
            timeline: 0,
            rebuilds: 0,
            request: None,
            handover: None,
            health: PairHealth::default(),
            behind_since: None,
        }
    }

    pub fn instance(&self, role: Role) -> Option<Instance> {
        match role {
            Role::Primary => Some(self.primary),
            Role::Standby => self.standby,
        }
    }

    /// Returns the pair after a transition that was decided on `version`, or `None` if it does not apply.
    pub fn after(
        &self,
        version: u64,
        transition: Transition,
        index: u64,
        at: Timestamp,
    ) -> Option<Pair> {
        use PairPhase::*;
        if version != self.version {
            return None;
        }
        let mut next = Pair {
            version: index.max(version + 1),
            since: at,
            ..self.clone()
        };
        next.phase = match (self.phase, transition) {
            (Starting, Transition::Started { timeline }) => {
                next.timeline = self.timeline.max(timeline);
                Alone
            }
            (Syncing | InSync, Transition::Detach) => Alone,
            (Alone, Transition::Rebuild { node }) if node != self.primary.node => {
                let is_retry = self.standby.is_some_and(|standby| standby.node == node);
                next.rebuilds = if is_retry {
                    self.rebuilds.saturating_add(1)
                } else {
                    0
                };
                next.standby = Some(Instance {
                    slot: self.standby_slot(),
                    node,
                    copy: next.version,
                });
                next.health.standby_error = None;
                Alone
            }
            (Alone, Transition::Resync) if self.standby.is_some() => Syncing,
            (Syncing, Transition::Synced { floor }) => {
                next.floor = floor;
                next.rebuilds = 0;
                InSync
            }
            (InSync, Transition::Drain) => {
                next.begin_handover(HandoverCause::Switchover)?;
                Draining
            }
            (InSync | Draining, Transition::CancelSwitchover) => {
                next.begin_handover(HandoverCause::Switchover)?;
                next.end_handover(false);
                InSync
            }
            (InSync | Draining, Transition::Promote { cause, floor })
            | (
                _,
                Transition::Promote {
                    cause: cause @ HandoverCause::Forced,
                    floor,
                },
            ) => {
                next.floor = floor;
                next.begin_handover(cause)?;
                Promoting
            }
            (Promoting, Transition::Confirm { timeline }) => {
                next.timeline = self.timeline.max(timeline);
                next.end_handover(true);
                next.swap_roles()?;
                next.begin_epoch()
            }
            (Promoting, Transition::Reinstate) => {
                next.end_handover(false);
                next.begin_epoch()
            }
            (Recovering, Transition::Recovered { copy: 0, .. }) => Starting,
            (Recovering, Transition::Recovered { swap, copy }) => {
                if swap {
                    next.swap_roles()?;
                }
                next.primary.copy = copy;
                next.floor = 0;
                next.begin_epoch()
            }
            (Recovering, Transition::Reinstate) => {
                next.floor = 0;
                next.handover = Some(Handover {
                    cause: HandoverCause::Forced,
                    from: self.primary.node,
                    to: self.primary.node,
                    at,
                    succeeded: Some(true),
                });
                next.begin_epoch()
            }
            _ => return None,
        };
        let is_forced = self
            .handover
            .is_some_and(|handover| handover.cause == HandoverCause::Forced);
        next.behind_since = match (self.phase, transition) {
            (InSync, Transition::Detach) => Some(at),
            (Promoting, Transition::Confirm { .. } | Transition::Reinstate) if !is_forced => {
                Some(at)
            }
            (Recovering, _)
            | (
                _,
                Transition::Confirm { .. } | Transition::Rebuild { .. } | Transition::Synced { .. },
            ) => None,
            _ => self.behind_since,
        };
        // A switchover that outlived its phase would surprise its user later.
        next.request
            .take_if(|request| *request == PairRequest::Switchover);
        Some(next)
    }

    /// Returns the transition that follows if the primary works and nothing fails. Dry runs use it instead of reports.
    pub fn expected_transition(&self, has_ready_standby: bool) -> Option<Transition> {
        use PairPhase::*;
        let Pair {
            floor, timeline, ..
        } = *self;
        let keeps_standby = has_ready_standby && self.request != Some(PairRequest::ReleaseStandby);
        match (self.phase, keeps_standby) {
            (Starting, _) => Some(Transition::Started { timeline: 1 }),
            (Alone, true) => Some(Transition::Resync),
            (Syncing, true) => Some(Transition::Synced { floor }),
            (Syncing | InSync, false) => Some(Transition::Detach),
            (InSync, true) => self.request.map(|_| Transition::Drain),
            (Draining, true) => Some(Transition::Promote {
                cause: HandoverCause::Switchover,
                floor,
            }),
            (Draining, false) => Some(Transition::CancelSwitchover),
            (Promoting, true) => Some(Transition::Confirm {
                timeline: timeline + 1,
            }),
            (Promoting, false) => Some(Transition::Reinstate),
            (Alone, false) | (Recovering, _) => None,
        }
    }

    fn begin_handover(&mut self, cause: HandoverCause) -> Option<()> {
        self.handover = Some(Handover {
            cause,
            from: self.primary.node,
            to: self.standby?.node,
            at: self.since,
            succeeded: None,
        });
        Some(())
    }

    fn end_handover(&mut self, succeeded: bool) {
        if let Some(handover) = &mut self.handover {
            handover.succeeded = Some(succeeded);
        }
    }

    fn swap_roles(&mut self) -> Option<()> {
        std::mem::swap(&mut self.primary, self.standby.as_mut()?);
        Some(())
    }

    /// Confirms the primary. The other instance's data may have diverged, so it must become a new copy.
    fn begin_epoch(&mut self) -> PairPhase {
        self.epoch = self.version;
        self.request = None;
        self.health.primary_down = false;
        self.health.primary_unreachable = false;
        self.health.primary_error = None;
        self.health.standby_error = None;
        if let Some(standby) = &mut self.standby {
            standby.copy = self.version;
        }
        PairPhase::Alone
    }

    /// Returns what the instance with this role must do, or `None` if there is no such instance.
    pub fn instruction(&self, role: Role) -> Option<Instruction> {
        use PairPhase::*;
        let is_forced = self
            .handover
            .is_some_and(|handover| handover.cause == HandoverCause::Forced);
        let action = match (role, self.phase) {
            (_, Recovering) => Action::Report,
            (Role::Primary, Starting) => Action::Adopt,
            (Role::Primary, Alone) => Action::Alone,
            (Role::Primary, Syncing) => Action::Verify,
            (Role::Primary, InSync | Promoting) => Action::Sync,
            (Role::Primary, Draining) => Action::Flush,
            (Role::Standby, Starting | Alone) => Action::Rebuild,
            (Role::Standby, Syncing | InSync | Draining) => Action::Follow,
            (Role::Standby, Promoting) if is_forced => Action::Force,
            (Role::Standby, Promoting) => Action::Promote,
        };
        Some(Instruction {
            version: self.version,
            action,
            epoch: self.epoch,
            copy: self.instance(role)?.copy,
            standby_copy: self.standby.map_or(0, |standby| standby.copy),
            timeline: self.timeline,
            diverged: vec![],
            probe: false,
        })
    }
}
