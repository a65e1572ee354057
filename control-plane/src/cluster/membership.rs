//! Decides the steps that keep Raft's membership in sync with the servers in the replicated state.
//!
//! Only the leader acts, one step at a time, and each pass decides afresh from the current state. A joining server
//! starts as a learner and becomes a voter once it has caught up. A leaving server loses its vote before its key is
//! removed.
//!
//! A leaving server reports that its data can be deleted only after it has learned of its removal from the log. Silence is not
//! enough: the leader may be down, and the others may need its vote and data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use optimus_common::injected_bugs::is_injected;
use optimus_core::state::State;
use optimus_raft::Status;

/// Maximum number of voters. More would slow down writes without adding safety in practice. Additional servers stay
/// learners.
pub const VOTERS_MAX: usize = 5;
/// A learner within this many entries of the end of the log has caught up.
const MAX_PROMOTION_LAG: u64 = 64;
/// A server is alive if it has responded within this time.
const ALIVE_WINDOW: Duration = Duration::from_secs(3);
/// A voter that has been silent for this long is removed if a server that joined since can replace it.
const REPLACED_AFTER: Duration = Duration::from_secs(10);
/// Without a replacement, a voter is removed only after this long, and only while enough others are alive.
const DEAD_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Automatic removal requires at least this many live voters.
const MIN_LIVE_VOTERS: usize = 3;

/// The leader's inputs to a membership decision.
#[derive(Debug, Clone, Default)]
pub(crate) struct MembershipView {
    me: u64,
    /// The servers in the state: whether each is leaving, and an upper bound on the time since it joined.
    servers: BTreeMap<u64, (bool, Duration)>,
    voters: BTreeSet<u64>,
    /// Whether a change of voters (joint consensus) is in progress.
    changing: bool,
    /// Members without a vote.
    learners: BTreeSet<u64>,
    /// Members whose log contains the current membership.
    up_to_date: BTreeSet<u64>,
    /// Each member's replication lag in entries; absent if unknown.
    behind: BTreeMap<u64, u64>,
    /// Time since each other member responded; absent if it never has.
    silence: BTreeMap<u64, Duration>,
    /// How long this server has been the leader.
    leader_for: Duration,
    /// The cluster version, and the highest version that all servers support.
    version: (u32, u32),
}

/// One step towards the desired membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    AddLearner(u64),
    RemoveLearner(u64),
    SetVoters(BTreeSet<u64>),
    /// This server is leaving and must transfer leadership first.
    HandOver,
    RaiseVersion(u32),
    RemoveServer(u64),
    ForgetServer(u64),
}

impl MembershipView {
    /// Returns how long a member has been silent, counting only this leadership. Before it, this server sent no
    /// requests, and a response may date from an earlier term.
    fn silent_for(&self, id: u64) -> Duration {
        if id == self.me {
            Duration::ZERO
        } else {
            self.silence
                .get(&id)
                .map_or(self.leader_for, |silent| self.leader_for.min(*silent))
        }
    }

    fn is_alive(&self, id: u64) -> bool {
        id == self.me || self.silence.get(&id).is_some_and(|s| *s <= ALIVE_WINDOW)
    }
}

/// Returns the next step, if any.
pub(crate) fn decide(v: &MembershipView) -> Option<Step> {
    if v.version.0 < v.version.1 {
        return Some(Step::RaiseVersion(v.version.1));
    }
    let member = |id: &u64| v.voters.contains(id) || v.learners.contains(id);
    let leaving = |id: &u64| v.servers.get(id).is_none_or(|(leaving, _)| *leaving);

    // Removals: first the vote, then the row. Skipped while the state is empty, as it is at bootstrap.
    if !v.servers.is_empty() {
        // A demoted server must learn of its demotion from the log, because nothing tells it later. Unresponsive
        // servers are not waited for.
        let can_remove = |id: &u64| v.up_to_date.contains(id) || v.silent_for(*id) > ALIVE_WINDOW;
        if let Some(id) = v.learners.iter().find(|id| leaving(id) && can_remove(id)) {
            return Some(Step::RemoveLearner(*id));
        }
        let mut remaining: BTreeSet<u64> =
            v.voters.iter().copied().filter(|id| !leaving(id)).collect();
        if remaining.len() < v.voters.len() && !remaining.is_empty() {
            // The leader goes last. Otherwise two leaving servers could transfer leadership back and forth forever.
            if remaining.len() + 1 < v.voters.len() && leaving(&v.me) {
                remaining.insert(v.me);
            }
            // A majority of the remaining voters must be alive to commit the change.
            let alive = remaining.iter().filter(|id| v.is_alive(**id)).count();
            if alive * 2 > remaining.len() {
                return Some(if remaining.contains(&v.me) {
                    Step::SetVoters(remaining)
                } else {
                    Step::HandOver
                });
            }
        }
    }
    // Finish a change that a lost leader left behind or that took too long. Until then, both the old and the new voters
    // must agree: when growing from two to three, losing one of the original two would halt the cluster.
    if v.changing && !is_injected("change-half-done") {
        return Some(Step::SetVoters(v.voters.clone()));
    }
    if let Some(id) = v
        .servers
        .iter()
        .find(|(id, (leaving, _))| *leaving && !member(id))
        .map(|(id, _)| *id)
    {
        return Some(Step::ForgetServer(id));
    }

    // Additions.
    if let Some(id) = v
        .servers
        .iter()
        .find(|(id, (leaving, _))| !*leaving && !member(id))
        .map(|(id, _)| *id)
    {
        return Some(Step::AddLearner(id));
    }
    let ready = |id: &&u64| {
        !leaving(id)
            && v.is_alive(**id)
            && v.behind.get(id).is_some_and(|b| *b <= MAX_PROMOTION_LAG)
    };
    if v.voters.len() < VOTERS_MAX
        && let Some(id) = v.learners.iter().find(ready)
    {
        let mut voters = v.voters.clone();
        voters.insert(*id);
        return Some(Step::SetVoters(voters));
    }

    // Remove a dead voter once it has been replaced or has been dead for very long. Enough voters must be alive without
    // it.
    let alive = v.voters.iter().filter(|id| v.is_alive(**id)).count();
    if alive >= MIN_LIVE_VOTERS {
        let replaced = |id: u64, silent: Duration| {
            let joined_since = |(leaving, joined): &(bool, Duration)| !*leaving && *joined < silent;
            let newer = |other: &u64| {
                *other != id && v.is_alive(*other) && v.servers.get(other).is_some_and(joined_since)
            };
            v.voters.iter().chain(&v.learners).any(newer)
        };
        let dead = v.voters.iter().copied().find(|id| {
            let silent = v.silent_for(*id);
            !v.is_alive(*id)
                && (silent > DEAD_AFTER || (silent > REPLACED_AFTER && replaced(*id, silent)))
        });
        if let Some(id) = dead {
            return Some(Step::RemoveServer(id));
        }
    }
    None
}

/// State that the leader keeps between passes, on its monotonic clock. Wall clocks can jump, which could make every
/// server appear to have just joined.
pub(crate) struct Tenure {
    began: Duration,
    last_pass: Duration,
    /// The earliest time at which each server can have joined. Servers that already existed count from the start of the
    /// leadership.
    joined: BTreeMap<u64, Duration>,
}

impl Tenure {
    pub fn new(now: Duration) -> Self {
        Tenure {
            began: now,
            last_pass: now,
            joined: BTreeMap::new(),
        }
    }

    pub fn observe(&mut self, now: Duration, servers: impl Iterator<Item = u64>) {
        let before = self.last_pass;
        self.joined = servers
            .map(|id| (id, self.joined.get(&id).copied().unwrap_or(before)))
            .collect();
        self.last_pass = now;
    }

    /// Returns an upper bound on the time since a server joined.
    fn since_joined(&self, id: u64) -> Duration {
        self.last_pass
            .saturating_sub(self.joined.get(&id).copied().unwrap_or(self.began))
    }
}

/// Collects the inputs to [`decide`].
pub(crate) fn view(state: &State, status: &Status, tenure: &Tenure) -> MembershipView {
    let voters: BTreeSet<u64> = status.voters.iter().copied().collect();
    let end = status.last_log.unwrap_or(0);
    MembershipView {
        me: status.node_id,
        servers: state
            .servers
            .iter()
            .map(|(id, row)| (*id, (row.leaving, tenure.since_joined(*id))))
            .collect(),
        learners: status
            .members
            .keys()
            .copied()
            .filter(|id| !voters.contains(id))
            .collect(),
        voters,
        changing: status.changing,
        up_to_date: status
            .replicated
            .iter()
            .filter(|(_, at)| **at >= status.members_since)
            .map(|(id, _)| *id)
            .collect(),
        behind: status
            .replicated
            .iter()
            .filter_map(|(id, at)| Some((*id, end.saturating_sub((*at)?))))
            .collect(),
        silence: status
            .contact_age_ms
            .iter()
            .map(|(id, ms)| (*id, Duration::from_millis(*ms)))
            .collect(),
        leader_for: tenure.last_pass.saturating_sub(tenure.began),
        version: (
            state.cluster.as_ref().map_or(u32::MAX, |c| c.version),
            state.servers.values().map(|s| s.level).min().unwrap_or(0),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Longer than every threshold.
    const LONG: Duration = Duration::from_secs(100 * 24 * 3600);

    /// A cluster of live voters that leader 1 has known for a long time.
    fn cluster(voters: &[u64]) -> MembershipView {
        MembershipView {
            me: 1,
            servers: voters.iter().map(|id| (*id, (false, LONG))).collect(),
            voters: voters.iter().copied().collect(),
            silence: voters
                .iter()
                .filter(|id| **id != 1)
                .map(|id| (*id, Duration::ZERO))
                .collect(),
            leader_for: LONG,
            version: (2, 2),
            ..MembershipView::default()
        }
    }

    fn voters(of: &[u64]) -> Option<Step> {
        Some(Step::SetVoters(of.iter().copied().collect()))
    }

    #[test]
    fn new_server_is_a_learner_until_it_catches_up() {
        let mut v = cluster(&[1]);
        assert_eq!(decide(&v), None);
        v.servers.insert(5, (false, Duration::ZERO));
        assert_eq!(decide(&v), Some(Step::AddLearner(5)));
        v.learners.insert(5);
        assert_eq!(
            decide(&v),
            None,
            "a learner that has never responded must not be promoted"
        );
        v.silence.insert(5, Duration::ZERO);
        v.behind.insert(5, MAX_PROMOTION_LAG + 1);
        assert_eq!(decide(&v), None, "behind");
        v.behind.insert(5, MAX_PROMOTION_LAG);
        assert_eq!(decide(&v), voters(&[1, 5]));
        v.silence.insert(5, ALIVE_WINDOW + Duration::from_millis(1));
        assert_eq!(
            decide(&v),
            None,
            "an unresponsive learner must not be promoted"
        );
    }

    #[test]
    fn sixth_server_stays_a_learner() {
        let mut v = cluster(&[1, 2, 3, 4, 5]);
        v.servers.insert(6, (false, Duration::ZERO));
        v.learners.insert(6);
        v.silence.insert(6, Duration::ZERO);
        v.behind.insert(6, 0);
        assert_eq!(decide(&v), None);
        v.servers.insert(2, (true, LONG));
        assert_eq!(decide(&v), voters(&[1, 3, 4, 5]));
        v.voters.remove(&2);
        assert_eq!(decide(&v), Some(Step::ForgetServer(2)));
        v.servers.remove(&2);
        assert_eq!(decide(&v), voters(&[1, 3, 4, 5, 6]));
    }

    #[test]
    fn change_started_by_a_previous_leader_is_finished() {
        let mut v = cluster(&[1, 2, 3]);
        v.changing = true;
        assert_eq!(decide(&v), voters(&[1, 2, 3]));
        v.servers.insert(3, (true, LONG));
        assert_eq!(
            decide(&v),
            voters(&[1, 2]),
            "a leaving server must lose its vote"
        );
        v.silence.insert(2, Duration::from_secs(60));
        assert_eq!(
            decide(&v),
            voters(&[1, 2, 3]),
            "server 3 must stay, because server 1 alone is not a majority of 1 and 2"
        );
    }

    #[test]
    fn leaving_leader_transfers_leadership_first() {
        let mut v = cluster(&[1, 2, 3]);
        v.servers.insert(1, (true, LONG));
        assert_eq!(decide(&v), Some(Step::HandOver));
    }

    #[test]
    fn leader_leaves_after_the_other_leaving_servers() {
        let mut v = cluster(&[1, 2, 3, 4, 5]);
        v.servers.insert(1, (true, LONG));
        v.servers.insert(2, (true, LONG));
        assert_eq!(
            decide(&v),
            voters(&[1, 3, 4, 5]),
            "server 2 must be removed first, or it could transfer leadership back to 1"
        );
        v.voters.remove(&2);
        assert_eq!(
            decide(&v),
            Some(Step::HandOver),
            "the leader must transfer leadership to a remaining server"
        );
    }

    #[test]
    fn demoted_server_learns_of_its_demotion_before_removal() {
        let mut v = cluster(&[1, 3, 4]);
        v.servers.insert(2, (true, LONG));
        v.learners.insert(2);
        v.silence.insert(2, Duration::ZERO);
        v.behind.insert(2, 1);
        assert_eq!(
            decide(&v),
            None,
            "a demoted server must be neither removed nor promoted yet"
        );
        v.up_to_date.insert(2);
        assert_eq!(decide(&v), Some(Step::RemoveLearner(2)));
        v.up_to_date.clear();
        v.silence.insert(2, ALIVE_WINDOW + Duration::from_millis(1));
        assert_eq!(
            decide(&v),
            Some(Step::RemoveLearner(2)),
            "an unresponsive server must not be waited for"
        );
    }

    #[test]
    fn voter_is_not_removed_without_a_live_majority() {
        let mut v = cluster(&[1, 2, 3]);
        v.servers.insert(2, (true, LONG));
        v.silence.insert(3, Duration::from_secs(60));
        assert_eq!(
            decide(&v),
            None,
            "server 1 alone is not a majority of 1 and 3"
        );
        v.silence.insert(3, Duration::ZERO);
        assert_eq!(decide(&v), voters(&[1, 3]));
    }

    #[test]
    fn dead_voter_is_removed_when_replaced_but_never_below_three() {
        let mut v = cluster(&[1, 2, 3]);
        v.silence.insert(2, DEAD_AFTER + Duration::from_secs(1));
        assert_eq!(
            decide(&v),
            None,
            "two live voters are too few for automatic removal"
        );
        // A replacement joins.
        let mut v = cluster(&[1, 2, 3, 9]);
        v.silence.insert(2, REPLACED_AFTER + Duration::from_secs(1));
        assert_eq!(
            decide(&v),
            None,
            "server 9 is not a replacement, because it joined long before 2 died"
        );
        v.servers.insert(9, (false, Duration::from_secs(1)));
        assert_eq!(decide(&v), Some(Step::RemoveServer(2)));
        v.silence.insert(2, ALIVE_WINDOW);
        assert_eq!(decide(&v), None);
        let mut five = cluster(&[1, 2, 3, 4, 5]);
        five.silence.insert(2, REPLACED_AFTER * 2);
        assert_eq!(
            decide(&five),
            None,
            "a voter without a replacement must be given time to return"
        );
        five.silence.insert(2, DEAD_AFTER * 2);
        assert_eq!(decide(&five), Some(Step::RemoveServer(2)));
    }

    #[test]
    fn silence_counts_only_while_this_server_leads() {
        let mut v = cluster(&[1, 2, 3, 4, 5]);
        v.leader_for = Duration::from_millis(250);
        // Server 2 responded during this server's previous leadership, and this one has just started.
        v.silence.insert(2, DEAD_AFTER * 2);
        assert_eq!(decide(&v), None);
    }

    #[test]
    fn join_times_use_the_leaders_monotonic_clock() {
        let at = Duration::from_secs;
        let mut tenure = Tenure::new(at(100));
        tenure.observe(at(100), [1, 2].into_iter());
        tenure.observe(at(130), [1, 2].into_iter());
        tenure.observe(at(150), [1, 2, 9].into_iter());
        let joined = [1, 2, 9].map(|id| tenure.since_joined(id));
        assert_eq!(
            joined,
            [at(50), at(50), at(20)],
            "server 9 may have joined right after the previous pass"
        );
    }

    #[test]
    fn version_is_raised_when_all_servers_support_it() {
        let mut v = cluster(&[1]);
        v.version = (1, 2);
        assert_eq!(decide(&v), Some(Step::RaiseVersion(2)));
        v.version = (2, 1);
        assert_eq!(decide(&v), None);
    }
}
