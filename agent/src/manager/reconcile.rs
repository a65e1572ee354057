//! Pure diff between the desired and the held allocations.

use std::collections::BTreeMap;

use optimus_common::AllocId;

/// The state of a held allocation that matters for reconciliation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldState {
    /// A stop was requested.
    pub stopping: bool,
    /// The worker has exited and nothing is running.
    pub ended: bool,
}

/// One action of a reconcile pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Start a worker. If `run` is false, it only stops whatever may still be running.
    Adopt {
        alloc: AllocId,
        run: bool,
    },
    Stop(AllocId),
    /// Drop the allocation's records and report it as gone.
    Forget(AllocId),
}

/// Returns the steps that bring `held` in line with `desired`, which says whether each allocation should run. An ended
/// allocation stays ended; the control plane creates a new one to run again.
pub fn diff(desired: &BTreeMap<AllocId, bool>, held: &BTreeMap<AllocId, HeldState>) -> Vec<Step> {
    let removals = held
        .iter()
        .filter_map(|(&id, state)| match (desired.get(&id), state) {
            (None, HeldState { ended: true, .. }) => Some(Step::Forget(id)),
            (
                None | Some(false),
                HeldState {
                    stopping: false,
                    ended: false,
                },
            ) => Some(Step::Stop(id)),
            _ => None,
        });
    let adoptions = desired
        .iter()
        .filter(|(id, _)| !held.contains_key(id))
        .map(|(&alloc, &run)| Step::Adopt { alloc, run });
    removals.chain(adoptions).collect() // stops first: they free resources for new allocations
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(n: u8) -> AllocId {
        AllocId(uuid::Uuid::from_u128(n.into()))
    }

    #[test]
    fn stops_come_first_and_ended_ones_are_forgotten_when_dropped() {
        let live = HeldState {
            stopping: false,
            ended: false,
        };
        let held = BTreeMap::from([
            (id(1), live),
            (id(2), live),
            (
                id(3),
                HeldState {
                    stopping: true,
                    ended: false,
                },
            ),
            (
                id(4),
                HeldState {
                    stopping: true,
                    ended: true,
                },
            ),
            (
                id(5),
                HeldState {
                    stopping: false,
                    ended: true,
                },
            ),
        ]);
        let desired = BTreeMap::from([
            (id(1), true),
            (id(2), false),
            (id(5), true),
            (id(6), true),
            (id(7), false),
        ]);
        let want = [
            Step::Stop(id(2)),
            Step::Forget(id(4)),
            Step::Adopt {
                alloc: id(6),
                run: true,
            },
            Step::Adopt {
                alloc: id(7),
                run: false,
            },
        ];
        assert_eq!(diff(&desired, &held), want);
    }

    proptest! {
        /// From any held state, applying the steps and letting stops finish converges on the desired set.
        #[test]
        fn applying_the_steps_converges(
            desired in prop::collection::btree_map((0u8..12).prop_map(id), any::<bool>(), 0..12),
            held in prop::collection::btree_map((0u8..12).prop_map(id), any::<(bool, bool)>(), 0..12),
        ) {
            let mut held: BTreeMap<_, _> = held.into_iter().map(|(id, (stopping, ended))| (id, HeldState { stopping, ended })).collect();
            for _ in 0..3 {
                for step in diff(&desired, &held) {
                    match step {
                        Step::Adopt { alloc, run } => drop(held.insert(alloc, HeldState { stopping: !run, ended: false })),
                        Step::Stop(id) => drop(held.insert(id, HeldState { stopping: true, ended: false })),
                        Step::Forget(id) => drop(held.remove(&id)),
                    }
                }
                for state in held.values_mut() {
                    state.ended |= state.stopping;
                }
            }
            prop_assert_eq!(diff(&desired, &held), vec![]);
            prop_assert!(held.keys().eq(desired.keys()));
            prop_assert!(held.iter().all(|(id, state)| desired[id] || state.ended));
        }
    }
}
