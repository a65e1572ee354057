//! End-to-end tests with the real binary, one module per feature. They need root and cgroups.
#![allow(clippy::unwrap_used)]

mod addresses;
mod app_volumes;
mod attach;
mod basics;
mod bootstrap;
mod builds;
mod clients;
mod compose;
mod config_file;
mod config_files;
mod databases;
mod default_data;
mod deploy_output;
mod doctor;
#[path = "../../../agent/tests/agent/container/engine.rs"]
mod engine;
mod environments;
mod everyday;
mod exclusive;
mod full_host;
mod host_security;
mod hostile;
mod images;
mod import;
mod ingress;
mod journeys;
mod log_alerts;
mod log_search;
mod logs;
mod monitoring;
mod needs;
mod one_off;
mod overrides;
mod pipelines;
mod placement;
mod projects;
mod prometheus;
mod releases;
mod secrets;
mod security_policy;
mod stock_host;
mod support;
mod teardown;
mod workload_text;
