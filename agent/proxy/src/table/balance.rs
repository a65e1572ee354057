//! Chooses a replica. Pure.
//!
//! The weights choose a release first, so that load cannot shift a canary's share. Within the release, the less busy of
//! two replicas is used, or for a sticky client always the same one.

/// A replica as the balancer sees it.
pub trait Candidate {
    /// A number that is the same on all nodes.
    fn id(&self) -> u64;
    fn release(&self) -> u64;
    fn weight(&self) -> u32;
    fn in_flight(&self) -> usize;
}

/// The inputs that vary between requests.
#[derive(Debug, Clone, Copy)]
pub enum Selector {
    /// `turn` counts the service's requests, so that idle replicas take turns.
    Balanced { turn: u64, random: u64 },
    /// A random number that the client keeps.
    Sticky(u64),
}

/// Chooses among the replicas for which `usable` is true. `replicas` must be sorted by release, newest first: a sticky
/// client then stays on the new release as its weight grows.
pub fn choose<C: Candidate>(
    replicas: &[C],
    selector: Selector,
    usable: impl Fn(&C) -> bool,
) -> Option<&C> {
    let total: u64 = replicas
        .iter()
        .map(|replica| u64::from(replica.weight()))
        .sum();
    let (Selector::Balanced { random, .. } | Selector::Sticky(random)) = selector;
    let mut point = ((u128::from(random) * u128::from(total)) >> 64) as u64;
    let release = replicas.iter().find(|replica| {
        let weight = u64::from(replica.weight());
        let is_hit = point < weight;
        point = point.saturating_sub(weight);
        is_hit
    })?;
    let group = replicas
        .chunk_by(|a, b| a.release() == b.release())
        .find(|group| group[0].release() == release.release())?;
    let usable = |replica: &C| replica.weight() > 0 && usable(replica);
    choose_in(group, selector, &usable).or_else(|| choose_in(replicas, selector, &usable))
}

fn choose_in<'a, C: Candidate>(
    group: &'a [C],
    selector: Selector,
    usable: &impl Fn(&C) -> bool,
) -> Option<&'a C> {
    match selector {
        // Rendezvous hashing: only the clients of a replica that leaves are moved.
        Selector::Sticky(key) => group
            .iter()
            .filter(|replica| usable(replica))
            .max_by_key(|replica| mix(key ^ replica.id())),
        Selector::Balanced { turn, random } => {
            let next_from = |start: u64| {
                let (before, after) = group.split_at((start % group.len() as u64) as usize);
                after.iter().chain(before).find(|replica| usable(replica))
            };
            let first = next_from(turn)?;
            let second = next_from(random)?;
            Some(if second.in_flight() < first.in_flight() {
                second
            } else {
                first
            })
        }
    }
}

/// Spreads the bits of a number (the SplitMix64 finalizer).
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// ID, release, weight and requests in flight.
    type Fake = (u64, u64, u32, usize);

    impl Candidate for Fake {
        fn id(&self) -> u64 {
            self.0
        }
        fn release(&self) -> u64 {
            self.1
        }
        fn weight(&self) -> u32 {
            self.2
        }
        fn in_flight(&self) -> usize {
            self.3
        }
    }

    fn shares(replicas: &[Fake], usable: impl Fn(&Fake) -> bool) -> Vec<usize> {
        let mut counts = vec![0; replicas.len()];
        for turn in 0..10_000 {
            counts[choose(
                replicas,
                Selector::Balanced {
                    turn,
                    random: mix(turn + 1),
                },
                &usable,
            )
            .unwrap()
            .0 as usize] += 1;
        }
        counts
    }

    #[test]
    fn a_canary_gets_its_weight_however_busy_the_replicas_are() {
        let counts = shares(&[(0, 2, 2, 0), (1, 1, 9, 50), (2, 1, 9, 50)], |_| true);
        assert!((900..1100).contains(&counts[0]), "{counts:?}");
    }

    #[test]
    fn idle_replicas_take_turns_and_busy_ones_are_avoided() {
        assert_eq!(
            shares(&[(0, 1, 1, 0), (1, 1, 1, 0)], |_| true),
            [5000, 5000]
        );
        let counts = shares(&[(0, 1, 1, 9), (1, 1, 1, 0)], |_| true);
        assert!(counts[0] < 2700, "{counts:?}");
    }

    #[test]
    fn another_release_serves_if_one_is_unusable_but_never_at_weight_zero() {
        assert_eq!(
            shares(&[(0, 2, 1, 0), (1, 1, 1, 0)], |replica| replica.0 == 1),
            [0, 10_000]
        );
        let selector = Selector::Balanced { turn: 0, random: 0 };
        assert_eq!(
            choose(
                &[(0, 2, 0, 0), (1, 1, 1, 0)],
                selector,
                |replica: &Fake| replica.0 == 0
            ),
            None
        );
        assert_eq!(choose(&[] as &[Fake], selector, |_| true), None);
    }

    #[test]
    fn sticky_clients_stay_on_the_canary_as_it_grows_and_keep_their_replica() {
        for key in (1..500).map(mix) {
            let id =
                |replicas: &[Fake]| choose(replicas, Selector::Sticky(key), |_| true).unwrap().0;
            let early = id(&[(0, 2, 2, 0), (1, 1, 9, 0), (2, 1, 9, 0)]);
            let late = id(&[(0, 2, 2, 7), (1, 1, 1, 3), (2, 1, 1, 0)]);
            assert!(late == early || late == 0, "moved from {early} to {late}");
        }
    }
}
