//! Networking of this node: host ports, and the handle to its server connection.

pub mod ports;
mod server_link;

pub use server_link::ServerLink;
