//! Sliding-window rate limits per user, per API key and per client address.
//!
//! Each server counts locally and reports its busiest clients to the leader every second. The leader replies with those
//! clients' usage on the other servers ([`crate::rate_limit_sync`]). Usage that is not yet synchronized can exceed the
//! limit: by at most one more quota for each additional server, and only in the first two seconds of a burst.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use optimus_common::KeyId;
use optimus_common::network::holder;
use optimus_common::reason::code;
use optimus_common::window::{Quota, SlidingWindow, Verdict};

use super::problem::ApiError;

/// Requests per minute allowed for one user.
pub const USER_RATE: u32 = 60_000;
/// Requests per minute allowed for one address, which several users may share.
pub const ADDRESS_RATE: u32 = 120_000;
pub const RATE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of users and addresses tracked. At the limit, the less active half is evicted.
const COUNTED_MAX: usize = 8192;
/// A client is only reported to other servers once it has used more than its quota divided by this.
const TOLD_FROM: u32 = 16;

const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// The subject of a rate limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Who {
    User(Arc<str>),
    /// An API key gets half of its user's quota, so that one program cannot starve the user's other programs.
    Key(KeyId),
    Address(IpAddr),
}

impl Who {
    pub fn address(address: IpAddr) -> Self {
        Who::Address(holder(address))
    }

    fn policy(&self) -> &'static str {
        match self {
            Who::User(_) => "user",
            Who::Key(_) => "key",
            Who::Address(_) => "address",
        }
    }

    /// Returns a hash that identifies the key between servers without disclosing names or addresses.
    fn number(&self) -> u64 {
        let hash = match self {
            Who::User(name) => blake3::hash(format!("user {name}").as_bytes()),
            Who::Key(id) => blake3::hash(format!("key {id}").as_bytes()),
            Who::Address(address) => blake3::hash(format!("address {address}").as_bytes()),
        };
        u64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("eight bytes"))
    }
}

#[derive(Debug, Default)]
struct Counted {
    window: SlidingWindow,
    /// The last reported usage on other servers, and the time of that report.
    elsewhere: (u32, Duration),
}

pub(crate) struct Rates {
    user: Quota,
    address: Quota,
    counted: Mutex<BTreeMap<Who, Counted>>,
}

/// A client's remaining quota, for the response headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Standing {
    policy: &'static str,
    quota: Quota,
    left: u32,
    reset: Duration,
}

impl Rates {
    /// Takes the limits in requests per minute; 0 means unlimited.
    pub fn new(user: u32, address: u32) -> Self {
        let quota = |most| Quota { most, window: RATE_WINDOW };
        Rates { user: quota(user), address: quota(address), counted: Mutex::default() }
    }

    fn quota(&self, who: &Who) -> Quota {
        match who {
            Who::User(_) => self.user,
            Who::Key(_) => Quota { most: self.user.most.div_ceil(2), ..self.user },
            Who::Address(_) => self.address,
        }
    }

    fn counted(&self) -> MutexGuard<'_, BTreeMap<Who, Counted>> {
        self.counted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a request, and fails with 429 if the quota is exhausted.
    pub fn take(&self, who: Who, now: Duration) -> Result<Option<Standing>, (ApiError, Standing)> {
        let quota = self.quota(&who);
        if quota.most == 0 {
            return Ok(None);
        }
        let policy = who.policy();
        let mut counted = self.counted();
        if counted.len() >= COUNTED_MAX && !counted.contains_key(&who) {
            make_room(&mut counted, quota, now);
        }
        let held = counted.entry(who).or_default();
        // Remote usage expires when the reports stop.
        let (elsewhere, heard) = held.elsewhere;
        let elsewhere = if now.saturating_sub(heard) < RATE_WINDOW { elsewhere } else { 0 };
        match held.window.take(quota, elsewhere, now) {
            Verdict::Allow { left, reset } => Ok(Some(Standing { policy, quota, left, reset })),
            Verdict::Deny { retry_after } => {
                let detail = format!("more than {} requests in {} s", quota.most, quota.window.as_secs());
                let mut error = ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::RATE_LIMITED, detail).retry(retry_after);
                error.violated = Some(policy);
                Err((error, Standing { policy, quota, left: 0, reset: retry_after }))
            }
        }
    }

    /// Returns the usage of the busiest clients, by anonymized id.
    pub fn busy(&self, now: Duration) -> Vec<(u64, u32)> {
        let mut counted = self.counted();
        let busy = counted.iter_mut().filter_map(|(who, held)| {
            let quota = self.quota(who);
            held.window.turn(quota, now);
            let used = held.window.used();
            (used > quota.most / TOLD_FROM).then(|| (who.number(), used))
        });
        busy.collect()
    }

    /// Records clients' usage on other servers.
    pub fn hear(&self, elsewhere: &[(u64, u32)], now: Duration) {
        let elsewhere: BTreeMap<u64, u32> = elsewhere.iter().copied().collect();
        for (who, held) in self.counted().iter_mut() {
            if let Some(used) = elsewhere.get(&who.number()) {
                held.elsewhere = (*used, now);
            }
        }
    }
}

fn make_room(counted: &mut BTreeMap<Who, Counted>, quota: Quota, now: Duration) {
    counted.retain(|_, held| {
        held.window.turn(quota, now);
        held.window.used() > 0
    });
    if counted.len() >= COUNTED_MAX {
        // Evict half, so that a flood from many addresses does not repeat this scan on every request.
        let mut used: Vec<u32> = counted.values().map(|held| held.window.used()).collect();
        used.sort_unstable();
        let least = used[used.len() / 2];
        counted.retain(|_, held| held.window.used() > least);
    }
}

impl Standing {
    /// Writes the headers of the IETF draft: the quota, the remainder, and the time until it is fully restored.
    pub fn write(&self, headers: &mut HeaderMap) {
        let Standing { policy, quota, left, reset } = self;
        let reset = reset.as_millis().div_ceil(1000);
        let texts = [
            (RATE_LIMIT_POLICY, format!(r#""{policy}";q={};w={}"#, quota.most, quota.window.as_secs())),
            (RATE_LIMIT, format!(r#""{policy}";r={left};t={reset}"#)),
        ];
        for (name, text) in texts {
            headers.insert(name, HeaderValue::try_from(text).expect("letters, digits and quotes fit a header"));
        }
    }

    /// Returns the status with fewer requests remaining.
    pub fn tighter(self, other: Standing) -> Standing {
        if other.left < self.left { other } else { self }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn users_are_counted_apart_and_told_where_they_stand() {
        let rates = Rates::new(2, 0);
        let user = |name: &str| Who::User(name.into());
        let now = Duration::from_secs(1000);
        let mut headers = HeaderMap::new();
        rates.take(user("a"), now).unwrap().unwrap().write(&mut headers);
        assert_eq!(
            (&headers["ratelimit"], &headers["ratelimit-policy"]),
            (&"\"user\";r=1;t=65".parse::<HeaderValue>().unwrap(), &"\"user\";q=2;w=60".parse::<HeaderValue>().unwrap())
        );
        rates.take(user("a"), now).unwrap();
        let (error, _) = rates.take(user("a"), now).unwrap_err();
        assert_eq!(error.status, 429);
        assert!(rates.take(user("b"), now).is_ok());
        let key = || Who::Key(KeyId(uuid::Uuid::from_u128(1)));
        assert!(rates.take(key(), now).is_ok() && rates.take(key(), now).is_err(), "a key has half");
        assert_eq!(rates.take(Who::address([10, 0, 0, 1].into()), now).unwrap(), None, "no limit");
    }

    #[test]
    fn what_others_count_is_counted_too() {
        let (here, there) = (Rates::new(10, 0), Rates::new(10, 0));
        let (who, now) = (Who::User("a".into()), Duration::from_secs(1000));
        for _ in 0..6 {
            here.take(who.clone(), now).unwrap();
        }
        there.take(who.clone(), now).unwrap();
        there.hear(&here.busy(now), now);
        for _ in 0..3 {
            there.take(who.clone(), now).unwrap();
        }
        assert!(there.take(who.clone(), now).is_err());
        assert!(there.take(who, now + 2 * RATE_WINDOW).is_ok(), "silent servers are forgotten");
    }

    #[test]
    fn the_table_is_bounded() {
        let rates = Rates::new(0, 5);
        for n in 0..COUNTED_MAX as u32 + 100 {
            rates.take(Who::address(IpAddr::from(n.to_be_bytes())), Duration::from_secs(1000)).unwrap();
        }
        assert!(rates.counted().len() <= COUNTED_MAX);
    }
}
