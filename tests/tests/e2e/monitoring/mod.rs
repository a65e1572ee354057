//! Monitoring, alerts, autoscaling and the Council, with real servers and the real programs that they talk to.

mod alerts;
mod autoscaling;
mod council;
mod diagnosis;
mod history;
pub mod notifications;
pub mod otlp;
mod problems;
mod prometheus;
