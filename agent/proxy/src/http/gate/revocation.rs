//! Ends the requests, streams and WebSockets of a visitor whose access is revoked.
//!
//! A site token names the session or API key that requested it, and the state index at which it was checked. While any site
//! requires login, ingress nodes receive the scopes that each credential may view. They refuse a token that this list does not
//! cover, unless the token is newer than the list. A list of revoked users would be shorter, but it would have to be stored,
//! and every way of losing access would have to add to it. This list is derived from the access tables. It is sent whole after
//! each change to them, and holds at most 40,000 scopes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use optimus_common::gate::SiteClaims;

use super::{Admission, now};
use crate::shared::Shared;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves when the credential behind a request is revoked or expires. The default never resolves.
///
/// The token's own expiry does not count, so that a stream can last longer than an hour.
#[derive(Default)]
pub struct Revocation(Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>);

impl Revocation {
    pub fn watch(shared: &Arc<Shared>, admission: &Admission) -> Self {
        let Admission::Visitor(visitor) = admission else {
            return Revocation::default();
        };
        let Some(claims) = visitor.claims.clone() else {
            return Revocation::default();
        };
        let shared = Arc::clone(shared);
        Revocation(Some(Box::pin(async move {
            while !is_revoked(&shared, &claims) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        })))
    }
}

impl Future for Revocation {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(watch) = &mut self.0 else {
            return Poll::Pending;
        };
        let polled = watch.as_mut().poll(cx);
        if polled.is_ready() {
            // A body may be polled again after its error.
            self.0 = Some(Box::pin(std::future::ready(())));
        }
        polled
    }
}

pub(super) fn is_revoked(shared: &Shared, claims: &SiteClaims) -> bool {
    let visitors = shared.visitors.load();
    claims.source.expires_at.is_some_and(|end| end <= now())
        || visitors
            .as_deref()
            .is_some_and(|visitors| visitors.has_revoked(claims))
}
