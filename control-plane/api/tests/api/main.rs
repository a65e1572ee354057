//! Black-box tests of the REST API, over TLS and with a generic HTTP client.
#![allow(clippy::unwrap_used)]

mod access;
mod alerts;
mod aliases;
mod artifacts;
mod attacks;
mod behind_ingress;
mod changes;
mod cluster;
mod council;
mod deployment_actions;
mod diagnosis;
mod domains;
mod dropped;
mod environments;
mod error_pages;
mod errors;
mod fake_provider;
mod gateway;
mod history;
mod jobs_and_nodes;
mod join_exchange;
mod limits;
mod metrics_page;
mod notifications;
mod oidc;
mod otlp;
mod placement;
mod prometheus;
mod reads;
mod secrets;
mod streams;
mod support;
mod users;
mod webhooks;
mod websockets;
