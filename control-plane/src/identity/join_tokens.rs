//! The interface through which the API creates join tokens. The gateway implements it, because it has the CA.

use std::future::Future;
use std::pin::Pin;

use optimus_api_types::v1::JoinTokenResponse;
use optimus_common::Span;
use optimus_common::join_token::Role;
use optimus_core::state::Command;

use crate::store::ProposeError;

/// Error from creating a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The request is invalid, or the state refuses it (too many tokens).
    #[error("{0}")]
    Refused(String),
    #[error("failed to store the join token")]
    Propose(#[from] ProposeError),
}

/// Creates join tokens.
pub trait JoinTokens: Send + Sync + 'static {
    /// Creates a token that `uses` agents or servers can redeem within `ttl`. The token's text appears only in the
    /// response.
    fn create(
        &self,
        role: Role,
        ttl: Span,
        uses: u32,
    ) -> Pin<Box<dyn Future<Output = Result<JoinTokenResponse, JoinTokenError>> + Send + '_>>;

    /// Builds the command that announces a new CA. Both CAs are trusted for at most `overlap`.
    fn next_ca(&self, _overlap: Span) -> Result<Command, JoinTokenError> {
        Err(JoinTokenError::Refused("this server has no CA".into()))
    }
}
