//! Properties of this host: its configuration, hardware, devices, toolchains and conditions.

pub mod conditions;
pub mod config;
pub mod devices;
pub mod fingerprint;
mod nvml;
pub mod toolchains;
