//! Tests of the ingress and of service names, with real proxies.

mod acme;
mod availability;
mod default_urls;
mod dev;
mod dns_records;
mod domains;
pub mod hosts;
pub mod impact;
mod isolation;
pub mod load;
mod load_balancer;
mod maintenance;
mod names;
pub mod outside;
mod overload;
mod partitions;
mod ports;
mod postgres;
mod relay;
mod revocation;
mod rolling;
mod shop;
mod site;
pub mod support;
mod uploads;
mod wildcard;
