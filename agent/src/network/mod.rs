//! Networking of this node: host ports, and the handle to its server connection.

pub mod ports;
