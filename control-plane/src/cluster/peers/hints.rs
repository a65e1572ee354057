//! Addresses at which to look for a server that does not respond at its registered address.
//!
//! A hint needs no trust: a connection is used only if the peer proves the expected server's identity.

use std::collections::BTreeMap;

use optimus_common::join_token::is_host_port;
use parking_lot::Mutex;

use super::LINKS_MAX;

/// The possible addresses of the other servers.
#[derive(Debug, Default)]
pub struct AddressHints(Mutex<Hints>);

#[derive(Debug, Default)]
struct Hints {
    /// Addresses from the operator, each of which may belong to any server.
    configured: Vec<String>,
    /// The address that each server last announced for itself.
    announced: BTreeMap<u64, String>,
}

impl AddressHints {
    /// Sets the addresses from the configuration, of which at most [`LINKS_MAX`] are used.
    pub fn set_configured(&self, addresses: impl Iterator<Item = String>) {
        self.0.lock().configured = addresses.take(LINKS_MAX).collect();
    }

    /// Records the address that `server` announced for itself, unless it is malformed.
    pub fn set_announced(&self, server: u64, address: String) {
        if !is_host_port(&address) {
            return;
        }
        let announced = &mut self.0.lock().announced;
        announced.insert(server, address);
        // Ids increase, so the first entry is the most likely to belong to a removed server.
        if announced.len() > LINKS_MAX {
            announced.pop_first();
        }
    }

    /// Returns the distinct addresses to try for `server`, other than `registered`.
    pub(super) fn candidates(&self, server: u64, registered: &str) -> Vec<String> {
        let hints = self.0.lock();
        let mut all: Vec<String> = hints
            .announced
            .get(&server)
            .into_iter()
            .chain(&hints.configured)
            .cloned()
            .collect();
        all.retain(|address| address != registered);
        all.sort();
        all.dedup();
        all
    }
}
