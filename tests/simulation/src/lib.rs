//! A deterministic simulator of the control plane.
//!
//! Each seed is one run of the real core, Raft module, leader loop, membership loop, lease tracking and agent state
//! machine. They run on one thread under tokio's paused clock, with a network, disks and clocks whose faults are
//! derived from the seed. Faults are injected first, then everything is healed, and the cluster must converge. The
//! invariants (one per file in [`invariants`]) check every event.
//!
//! ```text
//! clients, readers --call--> Server: Store, loops, RaftNode --PeerTransport--> Net --> other Servers
//! Host (agent) ----call-->      |                 '--> SimDisk --> MemDisk
//! Nemesis: crash, pause, cut, damage, clock, join, leave      hooks, observer --Event--> Checks
//! ```
//! The simulator never sleeps in real time and never uses the operating system's time or randomness. See [`entropy`]
//! for why each process runs only one seed.

pub mod client;
pub mod clock;
pub mod data;
pub mod disk;
pub mod entropy;
pub mod faults;
pub mod history;
pub mod injected_bugs;
pub mod invariants;
pub mod model;
pub mod operator;
pub mod run;
pub mod runner;
pub mod standby;
pub mod trace;
pub mod world;
