//! Judges the output of a database's `checkup` subcommand: whether the application can log in and write, and how close
//! the server is to each limit. The result never affects readiness, because a restart removes none of the causes.

use std::collections::BTreeSet;

use optimus_common::WorkloadKey;
use optimus_common::spec::database::Engine;

use crate::state::DatabaseFault::{self, *};
use crate::state::State;

/// The share of a limit, in percent, from which it is reported.
const CONNECTIONS_HIGH: u64 = 80;
const MEMORY_HIGH: u64 = 80;
const DISK_LOW: u64 = 90;
/// A reported share must fall this many points lower to be cleared.
const HYSTERESIS: u64 = 5;
/// Less free space than two segments of WAL, in KiB.
const DISK_FULL_KIB: u64 = 32 << 10;
/// PostgreSQL refuses writes when its oldest transaction ID is about 2.1 billion behind. Autovacuum normally keeps that
/// age below 200 million.
const WRAPAROUND_NEAR: u64 = 1_000_000_000;
const WRAPAROUND_IMMINENT: u64 = 2_000_000_000;

/// Returns the faults in the line `checkup KEY=VALUE...`, or `None` if the output has no such line. `known` are the
/// faults that are reported now.
pub fn judge(output: &str, known: &BTreeSet<DatabaseFault>) -> Option<BTreeSet<DatabaseFault>> {
    let fields = output
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("checkup "))?;
    let text = |name: &str| {
        let mut fields = fields.split(' ');
        fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    };
    let number = |name: &str| text(name)?.parse::<u64>().ok();
    let percent =
        |used: Option<u64>, limit: Option<u64>| used?.saturating_mul(100).checked_div(limit?);
    let exceeds = |percent: Option<u64>, threshold: u64, warning| {
        percent >= Some(threshold - HYSTERESIS * u64::from(known.contains(&warning)))
    };
    let login = text("login").unwrap_or_default();
    let connections = percent(number("connections"), number("max_connections"));
    let memory = percent(number("memory"), number("max_memory"));
    let used_and_free = number("disk_used").zip(number("disk_free"));
    let disk_size = used_and_free.map(|(used, free)| used.saturating_add(free));
    let disk = percent(number("disk_used"), disk_size);
    let is_disk_low = exceeds(disk, DISK_LOW, DiskLow);
    let is_disk_full = is_disk_low && number("disk_free") < Some(DISK_FULL_KIB);
    let age = number("xid_age");
    // Each limit has at most one fault, the first of its list.
    let limits: [&[(DatabaseFault, bool)]; 5] = [
        &[
            (PasswordRejected, login == "password"),
            (LoginRefused, login == "refused"),
            (ReadOnly, login == "read-only" && !is_disk_full),
        ],
        &[(DiskFull, is_disk_full), (DiskLow, is_disk_low)],
        &[
            (MemoryFull, login == "memory"),
            (MemoryHigh, exceeds(memory, MEMORY_HIGH, MemoryHigh)),
        ],
        &[
            (ConnectionsExhausted, login == "connections"),
            (
                ConnectionsHigh,
                exceeds(connections, CONNECTIONS_HIGH, ConnectionsHigh),
            ),
        ],
        &[
            (WraparoundImminent, age >= Some(WRAPAROUND_IMMINENT)),
            (WraparoundNear, age >= Some(WRAPAROUND_NEAR)),
        ],
    ];
    let first = |faults: &[(DatabaseFault, bool)]| Some(faults.iter().find(|fault| fault.1)?.0);
    Some(limits.into_iter().filter_map(first).collect())
}

/// Returns the faults to store. A limit is reported only once two checkups in a row have found it, so that a burst of
/// connections or a restart raises nothing.
pub fn confirmed(
    previous: &BTreeSet<DatabaseFault>,
    current: &BTreeSet<DatabaseFault>,
) -> BTreeSet<DatabaseFault> {
    let lasts = |fault: &DatabaseFault| {
        let mut earlier = previous.iter();
        earlier.any(|earlier| earlier.warning() == fault.warning())
    };
    current.iter().copied().filter(lasts).collect()
}

/// Returns the faults of a database that serves. The server has its old password until a rotation ends.
pub fn faults(state: &State, key: &WorkloadKey) -> Vec<DatabaseFault> {
    let stored = state.databases.faults.get(key);
    let stored = stored.filter(|_| super::ready_replica(state, key).is_some());
    let is_rotating = state.databases.rotations.contains_key(key);
    let all = stored.into_iter().flatten().copied();
    all.filter(|fault| !(is_rotating && *fault == PasswordRejected))
        .collect()
}

impl DatabaseFault {
    /// Returns whether the application is failing now, or is about to.
    pub fn is_critical(self) -> bool {
        !matches!(
            self,
            DiskLow | MemoryHigh | ConnectionsHigh | WraparoundNear
        )
    }

    /// Returns the fault that warns of this one, or else this one.
    fn warning(self) -> DatabaseFault {
        match self {
            DiskFull => DiskLow,
            MemoryFull => MemoryHigh,
            ConnectionsExhausted => ConnectionsHigh,
            WraparoundImminent => WraparoundNear,
            other => other,
        }
    }

    pub fn summary(self) -> &'static str {
        match self {
            PasswordRejected => {
                "the database rejects the application's password, which was changed outside Optimus or has expired, or is outdated after a restore of the cluster"
            }
            LoginRefused => "the database refuses the application's login",
            ReadOnly => {
                "the database refuses the application's writes, because it, its user or its disk is read-only"
            }
            DiskFull => "the database's disk is full, so writes fail",
            DiskLow => "the database's disk is nearly full",
            MemoryFull => "the database has reached `maxmemory`, and refuses writes",
            MemoryHigh => "the database is close to `maxmemory`, at which it will refuse writes",
            ConnectionsExhausted => {
                "all of the database's connections that the application may open are in use, so new ones are refused"
            }
            ConnectionsHigh => "most of the database's connections are in use",
            WraparoundImminent => {
                "transaction ID wraparound is imminent, and the database will then refuse all writes"
            }
            WraparoundNear => {
                "the database is halfway to transaction ID wraparound, at which it will refuse all writes"
            }
        }
    }

    pub fn next_step(self, key: &WorkloadKey, engine: Engine) -> String {
        let shell = format!("`optimus db shell {key} --admin`");
        match self {
            PasswordRejected => format!("optimus db rotate-password {key}"),
            LoginRefused => format!("read the reason in `optimus logs {key}`, and correct it in {shell}"),
            ReadOnly => format!("check the node's disk, and undo a read-only setting or a REVOKE in {shell}"),
            DiskFull | DiskLow => "free space on its node, or raise the database's `size`; `optimus nodes disk` shows what uses it".to_owned(),
            MemoryFull | MemoryHigh => "raise `memory` or delete keys; for a cache, set `settings.maxmemory-policy = \"allkeys-lru\"`".to_owned(),
            ConnectionsExhausted | ConnectionsHigh if engine == Engine::Postgres => {
                "shrink the clients' pools, raise `memory` or any CONNECTION LIMIT of `app`, or add PgBouncer as in examples/pgbouncer and the databases guide".to_owned()
            }
            ConnectionsExhausted | ConnectionsHigh => "shrink the clients' pools, or raise the limit in `settings`".to_owned(),
            WraparoundImminent | WraparoundNear => format!(
                "in {shell}, end old or prepared transactions and drop unused replication slots, then run VACUUM in each database"
            ),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_has_a_warning_before_its_fault() {
        let cases: [(&str, &[DatabaseFault]); 12] = [
            ("login= connections=79 max_connections=100 xid_age=7", &[]),
            (
                "login= connections=80 max_connections=100",
                &[ConnectionsHigh],
            ),
            (
                "login=connections connections=-1 max_connections=",
                &[ConnectionsExhausted],
            ),
            ("login= memory=900 max_memory=0", &[]),
            ("login= memory=900 max_memory=1000", &[MemoryHigh]),
            ("login=memory memory=1001 max_memory=1000", &[MemoryFull]),
            ("login= disk_used=10 disk_free=20000", &[]),
            ("login= disk_used=900000 disk_free=100000", &[DiskLow]),
            ("login=read-only disk_used=900000 disk_free=0", &[DiskFull]),
            ("login=read-only", &[ReadOnly]),
            (
                "login=password xid_age=1000000000",
                &[PasswordRejected, WraparoundNear],
            ),
            (
                "login=refused xid_age=2100000000",
                &[LoginRefused, WraparoundImminent],
            ),
        ];
        for (line, expected) in cases {
            let found = judge(&format!("noise\ncheckup {line}\n"), &BTreeSet::new()).unwrap();
            assert_eq!(Vec::from_iter(found), expected, "{line}");
        }
        assert_eq!(judge("unknown command checkup", &BTreeSet::new()), None);
    }

    #[test]
    fn fault_does_not_flap_around_its_threshold() {
        let high = BTreeSet::from([ConnectionsHigh]);
        let exhausted = BTreeSet::from([ConnectionsExhausted]);
        let at = |used| {
            judge(
                &format!("checkup connections={used} max_connections=100"),
                &high,
            )
        };
        assert_eq!(at(75), Some(high.clone()));
        assert_eq!(at(74), Some(BTreeSet::new()));
        assert_eq!(confirmed(&BTreeSet::new(), &exhausted), BTreeSet::new());
        assert_eq!(confirmed(&high, &exhausted), exhausted);
    }
}
