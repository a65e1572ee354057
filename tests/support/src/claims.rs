//! Numbers and ports that are unique among all tests on this machine.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::atomic::{AtomicU32, Ordering};

/// A number that is unique among all test processes on this machine while this value lives.
pub struct Claim {
    pub number: u16,
    /// An abstract socket, which is released when its owner exits.
    _held: UnixListener,
}

impl Claim {
    /// Claims a free number below `limit` in `namespace`.
    ///
    /// # Panics
    /// Panics if other tests hold all of them.
    pub fn new(namespace: &str, limit: u16) -> Claim {
        // Start each search at a different number: resources of a just-released number may take a moment to go away.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let first = std::process::id().wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let claim = (0..u32::from(limit)).find_map(|n| {
            let number = (first.wrapping_add(n) % u32::from(limit)) as u16;
            let name = SocketAddr::from_abstract_name(format!("optimus-test-{namespace}-{number}"))
                .ok()?;
            Some(Claim {
                number,
                _held: UnixListener::bind_addr(&name).ok()?,
            })
        });
        claim.unwrap_or_else(|| panic!("other tests have all {limit} {namespace}"))
    }
}

/// Host ports that no other test on this machine uses while this lives.
pub struct Ports {
    pub first: u16,
    _claim: Claim,
}

impl Ports {
    /// Number of ports per claim.
    pub const COUNT: u16 = 250;
    /// The port range of all tests, below the kernel's ephemeral ports.
    const ALL: std::ops::Range<u16> = 10_000..32_000;

    /// # Panics
    /// When other tests use all ports.
    pub fn claim() -> Ports {
        let claim = Claim::new("ports", (Self::ALL.end - Self::ALL.start) / Self::COUNT);
        Ports {
            first: Self::ALL.start + claim.number * Self::COUNT,
            _claim: claim,
        }
    }
}
