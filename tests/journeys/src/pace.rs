//! The durations of a journey, in seconds. They depend on the cluster's watch period and alert rules.

#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// The settling time of J2. It covers the watch period, and the duration of the 5xx alert.
    pub settle: u64,
    /// A release has served well after this time, which is a little more than the watch period.
    pub proven_after: u64,
    /// A release that gets no traffic for longer may pass its watch period.
    pub quiet_max: u64,
    /// The rest of a unit returns, or an alert fires, within this time.
    pub reaction_max: u64,
    /// The time that a user gives the cluster to react before reading its advice.
    pub patience: u64,
    /// The checks see the cluster this often during a wait.
    pub sample_interval: u64,
    /// Two waits that end inside a watch period.
    pub short_wait: u64,
    pub long_wait: u64,
}

impl Pace {
    /// The pace of a cluster with default settings.
    pub const DEFAULT: Pace = Pace {
        settle: 420,
        proven_after: 340,
        quiet_max: 180,
        reaction_max: 120,
        patience: 100,
        sample_interval: 20,
        short_wait: 30,
        long_wait: 150,
    };
}
