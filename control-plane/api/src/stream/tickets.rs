//! Single-use tickets for opening a stream. A browser cannot send headers with a WebSocket, and must not put its API
//! key in a URL, which ends up in logs.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use optimus_api_types::stream::StreamTicket;
use optimus_common::env::Entropy;
use optimus_common::{Span, Timestamp};
use parking_lot::Mutex;

/// Lifetime of a ticket.
pub const TICKET_TTL: Span = Span::secs(30);
/// Maximum number of outstanding tickets. At the limit, the oldest is dropped.
const TICKETS_MAX: usize = 1024;

struct Ticket {
    hash: blake3::Hash,
    expires_at: Timestamp,
    /// The authentication headers of the request that created the ticket. They are checked as if the stream request had
    /// sent them.
    credential: HeaderMap,
}

#[derive(Default)]
pub(crate) struct Tickets(Mutex<Vec<Ticket>>);

impl Tickets {
    pub fn issue(
        &self,
        credential: HeaderMap,
        now: Timestamp,
        entropy: &dyn Entropy,
    ) -> StreamTicket {
        let mut bytes = [0u8; 24];
        entropy.fill(&mut bytes);
        let ticket = URL_SAFE_NO_PAD.encode(bytes);
        let expires_at = now + TICKET_TTL;
        let mut tickets = self.0.lock();
        tickets.retain(|ticket| ticket.expires_at > now);
        if tickets.len() >= TICKETS_MAX {
            tickets.remove(0);
        }
        tickets.push(Ticket {
            hash: blake3::hash(ticket.as_bytes()),
            expires_at,
            credential,
        });
        StreamTicket {
            ticket,
            expires_at,
            expires_in: TICKET_TTL,
        }
    }

    /// Consumes a ticket and returns the credential that it stands for.
    pub fn redeem(&self, ticket: &str, now: Timestamp) -> Option<HeaderMap> {
        let hash = blake3::hash(ticket.as_bytes());
        let mut tickets = self.0.lock();
        // Hashes are compared in constant time.
        let at = tickets
            .iter()
            .position(|ticket| ticket.hash == hash && ticket.expires_at > now)?;
        Some(tickets.remove(at).credential)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    struct CountingEntropy(std::sync::atomic::AtomicU8);
    impl Entropy for CountingEntropy {
        fn fill(&self, bytes: &mut [u8]) {
            bytes.fill(self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
        }
    }

    #[test]
    fn ticket_is_single_use_and_expires() {
        let tickets = Tickets::default();
        let entropy = CountingEntropy(Default::default());
        let credential =
            HeaderMap::from_iter([(http::header::AUTHORIZATION, "Bearer x".parse().unwrap())]);
        let now = Timestamp(1_000_000);
        let ticket = tickets.issue(credential.clone(), now, &entropy);
        assert_eq!(tickets.redeem("other", now), None);
        assert_eq!(
            tickets.redeem(&ticket.ticket, now),
            Some(credential.clone())
        );
        assert_eq!(
            tickets.redeem(&ticket.ticket, now),
            None,
            "a ticket must be single-use"
        );
        let late = tickets.issue(credential, now, &entropy);
        assert_eq!(
            tickets.redeem(&late.ticket, late.expires_at),
            None,
            "an expired ticket must be rejected"
        );
    }
}
