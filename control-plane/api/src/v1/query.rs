//! Query parameters shared by all reads and lists.

use optimus_common::{Name, Span};

use crate::listing::paging::PageRequest;
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// Defines the query type of a read: the given fields plus the consistency parameters. With `pages`, also adds the
/// pagination parameters.
macro_rules! reads {
    ($(#[$about:meta])* $name:ident pages { $($fields:tt)* }) => {
        crate::v1::reads! { $(#[$about])* $name {
            $($fields)*
            /// Items per page: 50 by default, at most 1000.
            #[param(minimum = 1)]
            pub page_size: Option<u32>,
            /// The `next_page_token` of the previous page.
            pub page_token: Option<String>,
        } }

        impl $name {
            /// Returns the requested page. `of` identifies the list and any parameters that select its items.
            pub fn page_of(
                &self,
                ctx: &crate::request::context::Ctx,
                of: String,
            ) -> Result<crate::listing::paging::PageRequest, crate::problem::ApiError> {
                ctx.page_request(self.page_size, self.page_token.as_deref(), of)
            }
        }
    };
    ($(#[$about:meta])* $name:ident { $($fields:tt)* }) => {
        $(#[$about])*
        #[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
        #[serde(deny_unknown_fields)]
        #[into_params(parameter_in = Query)]
        pub(crate) struct $name {
            $($fields)*
            /// `linearizable` (default) or `stale`.
            pub consistency: Option<crate::request::context::Consistency>,
            /// Wait up to 5 s until the state has reached this index, the `Optimus-Index` of an earlier response.
            pub min_index: Option<u64>,
            /// With `consistency=stale`, fail with 503 if the state may be older than this.
            pub max_staleness: Option<optimus_common::Span>,
        }

        impl $name {
            /// Returns the read's freshness requirements.
            pub fn fresh(&self) -> crate::request::context::Freshness {
                let consistency = self.consistency;
                let min_index = self.min_index;
                let max_staleness = self.max_staleness;
                crate::request::context::Freshness { consistency, min_index, max_staleness }
            }
        }
    };
}
pub(crate) use reads;

reads! {
    /// Query for reading one object.
    ReadQuery {}
}

reads! {
    /// Query for reading one object, with long polling.
    WatchQuery {
        /// Respond once the object has changed after this state index.
        pub index: Option<u64>,
        /// Maximum time to wait for a change: 30 s by default, at most 60 s.
        pub wait: Option<Span>,
    }
}

reads! {
    /// Query for a list.
    ListQuery pages {}
}

reads! {
    /// Query for a list of objects that belong to projects and environments.
    ScopedQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
    }
}

impl ListQuery {
    /// Returns the requested page of the list named `of`.
    pub fn page(&self, ctx: &Ctx, of: impl Into<String>) -> Result<PageRequest, ApiError> {
        self.page_of(ctx, of.into())
    }
}

impl ScopedQuery {
    /// Returns the requested page of the list named `of`.
    pub fn page(&self, ctx: &Ctx, of: &str) -> Result<PageRequest, ApiError> {
        let ScopedQuery {
            project,
            environment,
            ..
        } = self;
        self.page_of(ctx, format!("{of} {project:?} {environment:?}"))
    }

    /// Returns whether this environment matches the query's filters.
    pub fn matches_environment(&self, project: &Name, environment: &Name) -> bool {
        self.project.as_ref().is_none_or(|name| name == project)
            && self
                .environment
                .as_ref()
                .is_none_or(|name| name == environment)
    }
}
