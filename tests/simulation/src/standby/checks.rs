//! The properties that every run must have.

use optimus_core::state::{Instance, PairHealth, PairPhase};

use super::faults::Profile;
use super::postgres::{Data, is_prefix};
use super::world::{HOSTS, SECOND, Tick, World, host_of};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// The primary lacks an acknowledged commit.
    LostCommit,
    /// Two instances can acknowledge new commits.
    TwoWriters,
    /// A standby that may be promoted lacks an acknowledged commit.
    StandbyBehind,
    /// The roles changed, or writes paused, without a fault that justifies it.
    NeedlessDisruption,
    /// A useless primary was not replaced, although its standby was in sync.
    NoFailover,
    /// The faults have ended, but the pair is not healthy, in sync and committing.
    NoRecovery,
    /// The pair needs an operator, but its health does not show it.
    SilentRefusal,
}

fn require(condition: bool, violation: Violation) -> Result<(), Violation> {
    condition.then_some(()).ok_or(violation)
}

impl World {
    /// Records a commit that a client saw succeed. All such commits must belong to one history.
    pub(super) fn acknowledge(&mut self, host: usize, position: usize) -> Result<(), Violation> {
        let data = self.hosts[host]
            .data
            .as_ref()
            .ok_or(Violation::LostCommit)?;
        let wal = &data.wal[..position];
        if is_prefix(&self.acknowledged, wal) {
            self.acknowledged.extend(&wal[self.acknowledged.len()..]);
        }
        self.commits += 1;
        self.acknowledged_at = self.now;
        require(is_prefix(wal, &self.acknowledged), Violation::LostCommit)
    }

    fn data_of(&self, instance: Instance) -> Option<&Data> {
        self.hosts[host_of(instance.node)]
            .data
            .as_ref()
            .filter(|data| data.copy == instance.copy)
    }

    fn promotable_data(&self) -> Option<&Data> {
        let pair = &self.cluster.pair;
        self.data_of(pair.standby?).filter(|_| {
            matches!(
                pair.phase,
                PairPhase::InSync | PairPhase::Draining | PairPhase::Promoting
            )
        })
    }

    pub(super) fn check_safety(&self) -> Result<(), Violation> {
        let pair = &self.cluster.pair;
        let is_complete = |data: &Data| is_prefix(&self.acknowledged, &data.wal);
        let writers = (0..HOSTS).filter(|host| self.can_acknowledge(*host));
        require(writers.count() <= 1, Violation::TwoWriters)?;
        require(
            pair.phase == PairPhase::Recovering
                || self.data_of(pair.primary).is_none_or(is_complete),
            Violation::LostCommit,
        )?;
        // A run without a rule continues, to show the harm itself.
        require(
            self.removed.is_some() || self.promotable_data().is_none_or(is_complete),
            Violation::StandbyBehind,
        )
    }

    pub(super) fn check_primary(
        &self,
        expected: Option<(Tick, usize, bool)>,
    ) -> Result<(), Violation> {
        let Some((_, host, stays)) = expected.filter(|(at, ..)| *at == self.now) else {
            return Ok(());
        };
        let has_stayed = host_of(self.cluster.pair.primary.node) == host;
        match stays {
            true => require(
                has_stayed && self.cluster.pair.phase == PairPhase::InSync,
                Violation::NeedlessDisruption,
            ),
            false => require(!has_stayed, Violation::NoFailover),
        }
    }

    pub(super) fn check_stability(&self, profile: Profile) -> Result<(), Violation> {
        let has_first_primary = self.cluster.pair.handover.is_none();
        let is_stable = match profile {
            Profile::ControlPlane => {
                has_first_primary
                    && !self.reached.contains("detach")
                    && (self.commits == 0 || self.is_committing())
            }
            Profile::ReplicationLink => has_first_primary && !self.cluster.pair.health.primary_down,
            Profile::UselessPrimary | Profile::Mixed => true,
        };
        require(is_stable, Violation::NeedlessDisruption)
    }

    fn is_committing(&self) -> bool {
        self.now < self.acknowledged_at + 3 * SECOND
    }

    pub(super) fn has_converged(&self) -> bool {
        let pair = &self.cluster.pair;
        pair.phase == PairPhase::InSync
            && self.now >= self.changed_at + 10 * SECOND
            && self.acknowledged_at == self.now
            && self.promotable_data().is_some()
            && pair.request.is_none()
            && pair.health == PairHealth::default()
    }

    /// Accepts a pair that has not converged only if no instance is known to have every commit.
    pub(super) fn check_refusal(&mut self) -> Result<(), Violation> {
        let pair = self.cluster.pair.clone();
        if pair.phase == PairPhase::Recovering {
            require(!self.has_evident_primary(), Violation::NoRecovery)?;
            self.reach("refusal after a restore");
            return require(
                pair.health.primary_error.is_some(),
                Violation::SilentRefusal,
            );
        }
        let has_data = self
            .data_of(pair.primary)
            .or(self.promotable_data())
            .is_some();
        require(
            !has_data && self.reached.contains("destroyed data"),
            Violation::NoRecovery,
        )?;
        self.reach("refusal without a complete copy");
        require(pair.health.primary_down, Violation::SilentRefusal)
    }

    /// Returns whether the recorded instances include a primary of the newest epoch, and any copy that it waits for.
    fn has_evident_primary(&self) -> bool {
        let roles = self.hosts.iter().flat_map(|host| &host.role);
        let epoch = roles
            .map(|role| role.instruction.epoch)
            .fold(self.cluster.pair.epoch, u64::max);
        let members = || self.hosts.iter().filter(|host| host.alloc.is_some());
        members().any(|host| {
            host.role.as_ref().is_some_and(|role| {
                role.is_primary()
                    && role.instruction.epoch == epoch
                    && role.instruction.copy == host.data_copy()
                    && role
                        .settings
                        .awaits
                        .is_none_or(|copy| members().any(|other| other.data_copy() == copy))
            })
        })
    }
}
