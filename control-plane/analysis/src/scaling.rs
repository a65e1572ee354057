//! The autoscaler's policy: from the demand of the moment to a replica count that rises quickly and falls slowly.

use std::collections::VecDeque;

use crate::sample::{HOUR, MINUTE};

/// A steady service may run this far above its target before it grows.
const TOLERANCE: f64 = 0.15;
/// The tolerance shrinks by this share of the largest recent jump in demand, because the next jump needs room.
const JUMP_SHARE: f64 = 0.18;
/// A jump is a rise within this time, which is too short to follow by starting replicas.
const JUMP_WINDOW: u64 = 5 * MINUTE;
const JUMP_HALF_LIFE: u64 = 3 * HOUR;
/// After scaling down, demand must be able to grow by this factor without scaling up again. This prevents flapping.
const HYSTERESIS: f64 = 1.1;
/// A longer gap between calls counts as missing metrics.
const GAP_MAX: u64 = MINUTE;

/// What the [`Scaler`] decides on.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Input {
    pub current: u32,
    /// The number of replicas that the load needs at the target utilisation. `None` if metrics are missing.
    pub demand: Option<f64>,
    pub min: u32,
    pub max: u32,
    /// The least time for which demand must stay low before replicas are removed.
    pub down_after: u64,
}

/// The recent demand of one service. A new one scales down only after it has watched for `down_after`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Scaler {
    /// The times of the first and the last demand since metrics were last missing.
    watched: Option<(u64, u64)>,
    highest: SlidingMax,
    /// Holds negated demands.
    lowest: SlidingMax,
    /// The largest recent rise in demand as a share of the earlier demand. It decays over time.
    jump: f64,
}

impl Scaler {
    /// Returns the replica count, from `min` to `max`. Call it for every observation.
    pub fn decide(&mut self, now: u64, input: &Input) -> u32 {
        let wanted = match input.demand.filter(|demand| demand.is_finite()) {
            Some(demand) => self.follow(now, demand, input),
            None => {
                self.watched = None;
                input.current
            }
        };
        wanted.max(input.min).min(input.max)
    }

    fn follow(
        &mut self,
        now: u64,
        demand: f64,
        Input {
            current,
            down_after,
            ..
        }: &Input,
    ) -> u32 {
        let (since, last) = self
            .watched
            .filter(|(_, last)| (*last..=last + GAP_MAX).contains(&now))
            .unwrap_or((now, now));
        self.watched = Some((since, now));
        let highest = self.highest.push(now, demand, *down_after);
        let lowest = -self.lowest.push(now, -demand, JUMP_WINDOW);
        self.jump = (self.jump * 0.5_f64.powf((now - last) as f64 / JUMP_HALF_LIFE as f64))
            .max((demand - lowest) / lowest.max(1.0));
        let capacity = 1.0 + (TOLERANCE - JUMP_SHARE * self.jump).max(0.0);
        // The small offset keeps a rounding error from costing a replica.
        let replicas_for = |demand: f64| (demand / capacity - 1e-6).ceil() as u32;
        if replicas_for(demand) > *current {
            replicas_for(demand)
        } else if now - since >= *down_after {
            replicas_for(highest * HYSTERESIS).min(*current)
        } else {
            *current
        }
    }
}

/// The maximum over a sliding window. It keeps only values that no later value reaches.
#[derive(Debug, Clone, Default, PartialEq)]
struct SlidingMax(VecDeque<(u64, f64)>);

impl SlidingMax {
    /// Adds a value and returns the maximum of the last `window`.
    fn push(&mut self, now: u64, value: f64, window: u64) -> f64 {
        while self
            .0
            .pop_back_if(|(at, earlier)| *earlier <= value || *at > now)
            .is_some()
        {}
        while self.0.pop_front_if(|(at, _)| *at + window < now).is_some() {}
        self.0.push_back((now, value));
        self.0[0].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one demand a minute, and returns the counts.
    fn counts(mut current: u32, demands: &[Option<f64>]) -> Vec<u32> {
        let mut scaler = Scaler::default();
        let decide = |(minute, demand): (u64, &Option<f64>)| {
            current = scaler.decide(
                minute * MINUTE,
                &Input {
                    current,
                    demand: *demand,
                    min: 1,
                    max: 10,
                    down_after: 3 * MINUTE,
                },
            );
            current
        };
        (0..).zip(demands).map(decide).collect()
    }

    #[test]
    fn scales_up_at_once_and_down_after_the_delay() {
        assert_eq!(
            counts(1, &[0.5, 4.0, 99.0, 0.0, 0.0, 0.0, 0.0].map(Some)),
            [1, 4, 10, 10, 10, 10, 1]
        );
    }

    #[test]
    fn noise_around_a_boundary_does_not_flap() {
        let demands: Vec<_> = (0..60)
            .map(|n| Some(if n % 10 == 0 { 4.55 } else { 4.4 }))
            .collect();
        assert_eq!(counts(5, &demands), [5; 60]);
    }

    #[test]
    fn missing_metrics_hold_the_count_and_restart_the_delay() {
        let low = Some(0.1);
        assert_eq!(
            counts(
                5,
                &[low, low, low, None, Some(f64::NAN), low, low, low, low]
            ),
            [5, 5, 5, 5, 5, 5, 5, 5, 1]
        );
    }
}
