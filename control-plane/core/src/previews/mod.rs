//! The isolation of preview environments, which run the unreviewed code and project file of a pull request.
//!
//! Secrets, volumes and short service names already belong to one environment. [`confine`] removes the settings of a
//! project file that reach further, and `grants` keeps previews out of other environments' services.

mod confine;
mod grants;
mod inherit;
#[cfg(test)]
mod tests;

pub use confine::{PREVIEW_WORKLOADS_MAX, PreviewTarget, confine};
pub(crate) use grants::{effective_grants, services_with_changed_grants};
pub use inherit::{inherit, scale_to_zero};
