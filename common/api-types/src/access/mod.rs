//! API types for access control (RBAC): users, roles, role bindings, API keys, sessions and the audit log.

mod audit;
mod invitations;
mod keys;
mod roles;
mod sessions;
mod two_factor;
mod users;

pub use audit::*;
pub use invitations::*;
pub use keys::*;
pub use roles::*;
pub use sessions::*;
pub use two_factor::*;
pub use users::*;
