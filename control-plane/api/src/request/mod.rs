//! The building blocks of a handler: the request context, authorization, the write path and long-running responses.

pub mod accept;
pub mod access;
pub mod admission;
pub mod commit;
pub mod context;
pub mod host_access;
pub mod idempotency;
pub mod ingress_keys;
pub mod lookup;
pub mod ndjson;
pub mod preconditions;
pub mod route;
pub mod search_rules;
pub mod state;
pub mod trace;
pub mod watch;
