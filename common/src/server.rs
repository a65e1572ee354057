//! File names and limits of a server that its clients also need.

/// File name of the root user's Unix socket in the server's data directory.
pub const SOCKET_FILE: &str = "admin.sock";
/// File name of the admin token in a server's data directory.
pub const TOKEN_FILE: &str = "admin.token";
/// Maximum size of a request body.
pub const REQUEST_BODY_MAX: usize = 1024 * 1024;
