//! The REST API (`/v1`), served over TLS.
//!
//! The `server` passes each request through the `middleware` (request id, limits, host check, panic recovery, logging).
//! It then picks a route from the table in [`routes`], authenticates the caller ([`auth`]) and checks the route's
//! permission. The handler ([`v1`]) either responds from a state snapshot or proposes a command. The API makes no
//! decisions: `apply` does, and the core crate renders the views.
//!
//! A module imports only modules in the rows below it:
//!
//! ```text
//! server                  connections, the middleware chain and dispatch
//! openapi                 the document, generated from the route table
//! routes, local_api       the route table; the in-process client of pipelines
//! v1                      the handlers, one file per resource
//! request                 the context of a request, authorization and the write path
//! limits, listing         server limits; filtering, sorting and pages
//! middleware, stream      per-request checks; the hub of live updates
//! json, usage, console    request bodies; usage rows; the embedded web console
//! log_access              hides workload text from callers without `logs`
//! aliases                 standard field names in schemas and request bodies
//! problem                 errors
//! auth                    authentication
//! ```

mod aliases;
pub mod auth;
mod console;
mod json;
pub mod limits;
mod listing;
mod local_api;
mod log_access;
mod middleware;
pub mod openapi;
pub mod problem;
mod request;
pub mod routes;
mod server;
pub mod stream;
mod usage;
pub mod v1;

pub use console::Console;
pub use json::{BODY_MAX, DEPTH_MAX};
pub use limits::Limits;
pub use request::ingress_keys::IngressKeys;
pub use request::route::{Route, ScopeSource, TimeoutClass};
pub use request::state::ApiDeps;
pub use request::watch::WAIT_MAX;
pub use server::{Api, ApiConfig, RootSocket, SOCKET_FILE};

#[cfg(test)]
#[path = "../../../tests/support/doubles/memory_store.rs"]
mod memory_store;
