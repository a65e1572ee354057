//! The webhooks and REST APIs of GitHub, Gitea (and Forgejo) and GitLab, behind one set of types.

mod api;
mod delivery;
mod pull_request;
mod rate_limits;
mod repositories;
mod transport;

pub use api::{CommitState, CommitStatus, HostApi};
pub use delivery::{Delivery, DeliveryError, HostEvent, read_delivery};
pub use pull_request::PullRequest;
pub(super) use rate_limits::RateLimits;
pub use repositories::RepositoryPage;
