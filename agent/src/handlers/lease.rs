//! Connects the lease of exclusive allocations to the link.

use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::alloc::lease::Leases;
use crate::link::handler::LeaseHandler;

impl LeaseHandler for Leases {
    fn wants_lease(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.wait_for_demand())
    }
    fn on_lease_granted(&self, until: Duration) {
        self.renew(until);
    }
}
