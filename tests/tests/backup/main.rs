//! End-to-end tests of backup and restore with the real binary. They need root and cgroups.
#![allow(clippy::unwrap_used)]

mod adoption;
#[path = "../../../agent/backup-engine/tests/engine/bucket.rs"]
mod bucket;
mod concurrent_changes;
mod damaged_destinations;
mod databases;
mod destinations;
#[path = "../../../agent/tests/agent/container/engine.rs"]
mod engine;
mod failover;
mod freeze;
mod lifecycle;
mod lost_node;
mod new_cluster;
mod recreated_volumes;
mod schedule;
mod sqlite_archive;
mod support;
mod volume_moves;
mod whole_cluster;
