//! The handle through which features open their own streams to the server.

/// The current connection to a server.
#[derive(Debug, Clone)]
pub struct ServerLink {
    pub connection: quinn::Connection,
}
