//! CLI commands. Each has a module with its flags, examples and `run` function, and a variant in [`args::Command`].

pub mod access;
mod address;
pub mod alerts;
mod aliases;
pub mod api;
pub mod args;
pub mod audit;
pub mod backup;
pub mod builds;
pub mod cluster;
pub mod complete_names;
pub mod completion;
pub mod config;
pub mod console;
pub mod context;
pub mod council;
pub mod cp;
pub mod db;
pub mod deploy;
pub mod deployments;
pub mod device_login;
pub mod diagnose;
pub mod domains;
pub mod env;
pub mod events;
pub mod exec;
pub mod explain;
pub mod federated_login;
pub mod forward;
pub mod help;
pub mod import;
pub mod init;
pub mod jobs;
pub mod login;
pub mod logs;
pub mod maintenance;
pub mod manpages;
pub mod mcp;
mod node_actions;
pub mod nodes;
pub mod notifications;
mod one_off;
pub mod open;
pub mod otlp;
pub mod overrides;
mod overview;
pub mod parse;
pub mod pick_jar;
pub mod pipelines;
pub mod plan;
pub mod policy;
pub mod pool;
pub mod projects;
pub mod promote;
pub mod providers;
mod prune;
pub mod ps;
pub mod quota;
pub mod rebalance;
pub mod releases;
pub mod remote_setup;
pub mod repo;
pub mod restart;
pub mod rm;
pub mod rollout;
pub mod run;
pub mod runs;
pub mod scale;
mod scope_flags;
pub mod secret;
mod secret_import;
mod secret_warning;
pub mod serve;
pub mod setup_args;
pub mod signal;
pub mod stack;
pub mod status;
pub mod stop;
pub mod support_bundle;
pub mod template;
mod token_file;
pub mod top;
pub mod validate;
pub mod version;
pub mod volume;
mod volume_move;
pub mod webhooks;

#[cfg(feature = "host")]
pub mod agent;
#[cfg(feature = "host")]
pub mod config_file;
#[cfg(feature = "host")]
pub mod dev;
#[cfg(feature = "host")]
pub mod doctor;
#[cfg(feature = "host")]
pub mod healthcheck;
#[cfg(feature = "host")]
pub mod proxy;
#[cfg(feature = "host")]
pub mod server;
#[cfg(feature = "host")]
pub mod setup;
#[cfg(feature = "host")]
pub mod teardown;
#[cfg(feature = "host")]
pub mod wal;

#[cfg(not(feature = "host"))]
mod unavailable;
#[cfg(not(feature = "host"))]
use self::{
    unavailable as agent, unavailable as dev, unavailable as doctor, unavailable as healthcheck,
    unavailable as proxy, unavailable as server, unavailable as teardown, unavailable as wal,
};
