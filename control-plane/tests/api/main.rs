//! Black-box tests of the REST API, over TLS and with a generic HTTP client.
#![allow(clippy::unwrap_used)]

mod access;
mod artifacts;
mod attacks;
mod bounds;
mod changes;
mod cluster;
mod elsewhere;
mod environments;
mod errors;
mod gateway;
mod operate;
mod people;
mod placing;
mod provider;
mod reads;
mod secrets;
mod sockets;
mod steering;
mod streams;
mod support;
mod webhooks;
