//! The servers of a context's cluster, and the one that responded last.
//!
//! Servers list each other in a response header. The list is stored beside the context.

use parking_lot::Mutex;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::context::{Context, ContextStore};
use crate::ui::error::is_loopback;

/// Maximum number of servers that are learned. Further ones are ignored.
const SERVERS_MAX: usize = 16;

/// What a context has learned about its cluster. Every entry is a base URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownServers {
    /// The context's URL. The other fields are discarded when it changes.
    url: String,
    /// The server that gets the next request.
    current: String,
    /// The servers that the cluster last reported.
    servers: Vec<String>,
    /// Whether the server at `url` has left the cluster.
    is_url_removed: bool,
}

impl KnownServers {
    fn new(url: &Url) -> Self {
        KnownServers {
            url: url.to_string(),
            current: url.to_string(),
            ..KnownServers::default()
        }
    }

    /// Returns the URLs in the order in which they are tried.
    fn candidates(&self) -> Vec<&String> {
        let configured = (!self.is_url_removed).then_some(&self.url);
        // A removed server is the last resort, because a cluster may be restored at its address.
        let all = [&self.current]
            .into_iter()
            .chain(configured)
            .chain(&self.servers)
            .chain([&self.url]);
        let mut unique = Vec::new();
        for url in all {
            if !unique.contains(&url) {
                unique.push(url);
            }
        }
        unique
    }

    /// Replaces the list with `addresses`, which are `HOST:PORT` separated by commas.
    fn learn(&mut self, addresses: &str) {
        let reported: Vec<String> = addresses
            .split(',')
            .filter_map(remote_url)
            .map(String::from)
            .take(SERVERS_MAX)
            .collect();
        let has_left = |url: &String| self.servers.contains(url) && !reported.contains(url);
        let has_current_left = has_left(&self.current);
        self.is_url_removed =
            has_left(&self.url) || (self.is_url_removed && !reported.contains(&self.url));
        if has_current_left {
            self.current = reported.first().unwrap_or(&self.url).clone();
        }
        self.servers = reported;
    }
}

/// Returns the URL of `HOST:PORT`, unless it is malformed or would lead to this machine instead of the server.
fn remote_url(address: &str) -> Option<Url> {
    let address = address.trim();
    if address.contains(['/', '\\', '@', '?', '#']) {
        return None;
    }
    let url = Url::parse(&format!("https://{address}")).ok()?;
    (!is_loopback(&url)).then_some(url)
}

/// The servers that a client may use. All of them are verified with the context's CA.
pub struct ServerList {
    configured: Url,
    /// The context under which the list is stored. Without one, only `configured` is used.
    context: Option<String>,
    known: Mutex<KnownServers>,
}

impl ServerList {
    pub fn single(url: Url) -> Self {
        ServerList {
            known: Mutex::new(KnownServers::new(&url)),
            configured: url,
            context: None,
        }
    }

    /// Loads the servers of `context`, whose URL is `url`. A missing or damaged list is learned again.
    pub fn load(context: &Context, url: Url) -> Self {
        // A context with a socket stands for the server that wrote it, which an operator may be diagnosing.
        let may_fail_over = !context.is_pinned && context.socket.is_none();
        let Some(name) = context.name.clone().filter(|_| may_fail_over) else {
            return ServerList::single(url);
        };
        let known = ContextStore::open()
            .ok()
            .and_then(|store| store.read_servers::<KnownServers>(&name))
            .filter(|known| known.url == url.as_str())
            .unwrap_or_else(|| KnownServers::new(&url));
        ServerList {
            configured: url,
            context: Some(name),
            known: Mutex::new(known),
        }
    }

    pub fn may_fail_over(&self) -> bool {
        self.context.is_some()
    }

    /// Returns the context's own URL.
    pub fn configured(&self) -> &Url {
        &self.configured
    }

    /// Returns the servers in the order in which they are tried. There is at least one.
    pub fn candidates(&self) -> Vec<Url> {
        let known = self.known.lock();
        let urls = known.candidates().into_iter();
        urls.filter_map(|url| Url::parse(url).ok())
            .filter(|url| url.scheme() == "https")
            .collect()
    }

    /// Returns the server that gets the next request.
    pub fn current(&self) -> Url {
        let first = self.candidates().into_iter().next();
        first.unwrap_or_else(|| self.configured.clone())
    }

    /// Makes `server` the first to be tried, and learns the `addresses` that it has reported.
    pub fn prefer(&self, server: &Url, addresses: Option<&str>) {
        let Some(name) = &self.context else {
            return;
        };
        let mut known = self.known.lock();
        let before = known.clone();
        known.current = server.to_string();
        if let Some(addresses) = addresses {
            known.learn(addresses);
        }
        // The command itself does not depend on the file, so it also works in a read-only home directory.
        if *known != before
            && let Err(error) =
                ContextStore::open().and_then(|store| store.write_servers(name, &*known))
        {
            tracing::debug!(%error, "failed to store the list of servers");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn known(addresses: &str) -> KnownServers {
        let mut known = KnownServers::new(&Url::parse("https://a:1").unwrap());
        known.learn(addresses);
        known
    }

    #[test]
    fn local_and_malformed_addresses_are_not_learned() {
        let known = known(
            "127.0.0.1:1,[::1]:1,[::ffff:127.0.0.2]:1,0.0.0.0:1,localhost:1,x.localhost.:1,,u@b:1,b:1/x,b:port, [2001:db8::1]:1",
        );
        assert_eq!(known.servers, ["https://[2001:db8::1]:1/"]);
    }

    #[test]
    fn removed_servers_are_forgotten_and_the_configured_one_is_tried_last() {
        let mut known = known("a:1,b:1,c:1");
        for _ in 0..2 {
            known.learn("c:1,d:1");
            assert_eq!(
                known.candidates(),
                ["https://c:1/", "https://d:1/", "https://a:1/"]
            );
        }
        known.learn("c:1,d:1,a:1");
        assert_eq!(
            known.candidates(),
            ["https://c:1/", "https://a:1/", "https://d:1/"]
        );
    }

    #[test]
    fn load_balancer_stays_first_although_it_is_no_server() {
        assert_eq!(known("b:1").candidates(), ["https://a:1/", "https://b:1/"]);
    }
}
