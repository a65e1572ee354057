//! Tests of the proxy as a whole. Each test runs its own proxies in-process, with backends on loopback.
#![allow(clippy::unwrap_used)]

mod access_log;
mod backend;
mod client;
mod drain;
mod failures;
mod gate;
mod grpc;
mod harness;
mod health;
mod idle;
mod lifecycle;
mod limits;
mod parking;
mod policy;
mod real_clients;
mod revocation;
mod routing;
mod site;
mod streaming;
mod tls;
mod tunnel;
mod uploads;
