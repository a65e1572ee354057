//! Tests of the backup engine against Debian's restic, with local and remote repositories. They need root.
#![allow(clippy::unwrap_used)]

mod bucket;
mod remote;
mod repository;
mod support;
