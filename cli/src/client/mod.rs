//! The connection to a cluster. A [`context`] names the cluster and the credential, a [`Client`] sends requests, and a
//! [`Session`] adds the terminal and the scope of one command.

pub mod change;
pub mod context;
pub mod deploy_check;
pub mod deploy_failure;
pub mod deploy_jobs;
pub mod deploy_wait;
pub mod existing_stack;
mod failover;
pub mod first_deploy;
pub mod follow;
mod http;
pub mod imported_secrets;
pub mod known_warnings;
pub mod last_deploy;
pub mod log_resume;
pub mod needs;
pub mod process_names;
pub mod project_request;
pub mod public;
pub mod rollouts;
mod server_list;
mod session;
pub mod short_id;
pub mod site_warnings;
pub mod socket;
pub mod target;
mod token_refresh;
pub mod upload;

pub use self::http::*;
pub use self::session::Session;
