//! Tests of the proxy as a whole. Each test runs its own proxies in-process, with backends on loopback.
#![allow(clippy::unwrap_used)]

mod backend;
mod client;
mod failures;
mod harness;
mod idle;
mod lifecycle;
mod policy;
mod routing;
mod streaming;
mod tls;
mod tunnel;
