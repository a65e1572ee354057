//! DNS resolution that tolerates a slow or failing name server.
//!
//! The system resolver waits 5 s before it tries the next name server, which is longer than a connection attempt. So a
//! lookup runs to its end on its own thread, even if its callers give up, and the last known addresses are used
//! meanwhile. An outdated address is harmless, because peers are identified by their certificates.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// How long after the start of a lookup callers prefer its result to the last known addresses.
const FRESH_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of remembered names. The one that was looked up least recently is dropped first.
const NAMES_MAX: usize = 256;
/// Maximum number of addresses kept for one name.
const ADDRESSES_MAX: usize = 8;

static SYSTEM: LazyLock<Resolver> = LazyLock::new(|| {
    Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.map(|a| a.ip()).collect()))
});

/// Resolves `host:port`. The first call for a name waits as long as the system resolver does, and may be cancelled.
///
/// # Errors
/// Returns the reason if the address is malformed, or if its name has never resolved.
pub async fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let parts = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let (host, port) = parts.ok_or("expected HOST:PORT")?;
    Ok(SYSTEM
        .resolve(host)
        .await?
        .into_iter()
        .map(|ip| SocketAddr::new(ip, port))
        .collect())
}

type LookupFn = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

struct Resolver {
    lookup: Arc<LookupFn>,
    names: Mutex<BTreeMap<String, watch::Sender<NameState>>>,
}

/// The result of the lookups of one name.
struct NameState {
    /// Start of the latest lookup.
    started: Instant,
    is_running: bool,
    /// The result of the last successful lookup.
    known: Vec<IpAddr>,
    /// The reason that the last unsuccessful lookup failed.
    error: String,
}

impl NameState {
    fn finish(&mut self, result: io::Result<Vec<IpAddr>>) {
        self.is_running = false;
        match result {
            Ok(found) if found.is_empty() => "the name has no address".clone_into(&mut self.error),
            Ok(found) => self.known = found.into_iter().take(ADDRESSES_MAX).collect(),
            Err(error) => self.error = error.to_string(),
        }
    }
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static) -> Self {
        Resolver {
            lookup: Arc::new(lookup),
            names: Mutex::default(),
        }
    }

    async fn resolve(&self, host: &str) -> Result<Vec<IpAddr>, String> {
        let mut receiver = self.start_lookup(host);
        let patience = {
            let state = receiver.borrow();
            (!state.known.is_empty()).then(|| FRESH_WAIT.saturating_sub(state.started.elapsed()))
        };
        // The next change is the end of the lookup. The channel closes only after that.
        let finished = receiver.changed();
        match patience {
            Some(patience) => _ = tokio::time::timeout(patience, finished).await,
            None => _ = finished.await,
        }
        let state = receiver.borrow();
        if state.known.is_empty() {
            Err(state.error.clone())
        } else {
            Ok(state.known.clone())
        }
    }

    /// Starts a lookup of `host` unless one is running. The returned receiver is notified when the lookup ends.
    fn start_lookup(&self, host: &str) -> watch::Receiver<NameState> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX
            && !names.contains_key(host)
            && let Some(oldest) = names
                .iter()
                .min_by_key(|(_, state)| state.borrow().started)
                .map(|(name, _)| name.clone())
        {
            names.remove(&oldest);
        }
        let unknown = || NameState {
            started: Instant::now(),
            is_running: false,
            known: Vec::new(),
            error: String::new(),
        };
        let sender = names
            .entry(host.to_owned())
            .or_insert_with(|| watch::Sender::new(unknown()));
        let receiver = sender.subscribe();
        let mut was_running = false;
        sender.send_if_modified(|state| {
            was_running = std::mem::replace(&mut state.is_running, true);
            if !was_running {
                state.started = Instant::now();
            }
            false // receivers are notified only of results
        });
        if !was_running {
            // A runtime would wait for a blocking task at shutdown, so this uses a plain thread.
            let lookup = self.lookup.clone();
            let host = host.to_owned();
            let results = sender.clone();
            let spawned = std::thread::Builder::new()
                .name("resolver".into())
                .spawn(move || {
                    let result = lookup(&host);
                    results.send_modify(|state| state.finish(result));
                });
            if let Err(error) = spawned {
                sender.send_modify(|state| state.finish(Err(error)));
            }
        }
        receiver
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    const OLD: [u8; 4] = [10, 0, 0, 1];
    const NEW: [u8; 4] = [10, 0, 0, 2];

    /// Returns a resolver whose lookups each block until the test sends their result. `None` is a failure.
    fn scripted() -> (Resolver, mpsc::Sender<Option<[u8; 4]>>) {
        let (answer, answers) = mpsc::channel::<Option<[u8; 4]>>();
        let answers = Mutex::new(answers);
        let resolver = Resolver::new(move |_| {
            let ip = answers.lock().recv().ok().flatten();
            ip.map(|ip| vec![IpAddr::from(ip)])
                .ok_or_else(|| io::Error::other("no such name"))
        });
        (resolver, answer)
    }

    /// Completes the running lookup of `s`, or a new one, with `result`.
    async fn complete(
        resolver: &Resolver,
        answer: &mpsc::Sender<Option<[u8; 4]>>,
        result: Option<[u8; 4]>,
    ) {
        let mut lookup = resolver.start_lookup("s");
        answer.send(result).unwrap();
        lookup.changed().await.unwrap();
    }

    #[tokio::test]
    async fn slow_lookup_outlives_its_caller_and_the_last_addresses_are_used_meanwhile() {
        let (resolver, answer) = scripted();
        assert!(
            resolver.resolve("s").now_or_never().is_none(),
            "the caller gives up before the first result"
        );
        complete(&resolver, &answer, Some(OLD)).await;
        assert_eq!(resolver.resolve("s").await.unwrap(), [IpAddr::from(OLD)]);
        complete(&resolver, &answer, Some(NEW)).await;
        assert_eq!(resolver.resolve("s").await.unwrap(), [IpAddr::from(NEW)]);
    }

    #[tokio::test]
    async fn failed_lookup_is_an_error_only_for_a_name_that_never_resolved() {
        let (resolver, answer) = scripted();
        answer.send(None).unwrap();
        assert_eq!(resolver.resolve("s").await.unwrap_err(), "no such name");
        complete(&resolver, &answer, Some(OLD)).await;
        complete(&resolver, &answer, None).await;
        assert_eq!(resolver.resolve("s").await.unwrap(), [IpAddr::from(OLD)]);
    }

    #[tokio::test]
    async fn literal_and_malformed_addresses_need_no_lookup() {
        assert_eq!(
            resolve("[::1]:7601").await.unwrap(),
            ["[::1]:7601".parse::<SocketAddr>().unwrap()]
        );
        assert_eq!(resolve("server").await.unwrap_err(), "expected HOST:PORT");
    }
}
