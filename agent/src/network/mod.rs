//! Networking of this node: host ports, and the handle to its server connection.

pub mod ports;
mod server_link;
pub mod sockets;

pub use server_link::ServerLink;
