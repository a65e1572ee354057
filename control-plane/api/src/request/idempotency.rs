//! Recognizes retries of a request by its `Idempotency-Key`, so that the request takes effect at most once.

use http::{HeaderName, HeaderValue};
use optimus_common::ids::RequestId;
use optimus_core::state::{State, idempotent_request_id};
use sha2::{Digest, Sha256};

use super::context::Ctx;
use crate::problem::ApiError;

pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
pub const IDEMPOTENCY_REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");
/// Maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_MAX: usize = 255;

/// Identifies a request, so that retries of it can be recognized.
pub(crate) struct RequestFingerprint {
    pub(super) id: RequestId,
    pub(super) digest: Vec<u8>,
    /// Whether the client sent an idempotency key. Without one, only the server's internal retries share the id.
    pub(super) keyed: bool,
}

impl RequestFingerprint {
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// Returns whether a result is stored for this request's idempotency key.
    pub fn has_stored_result(&self, state: &State) -> bool {
        self.keyed && state.requests.contains_key(&self.id)
    }

    pub fn from_request(ctx: &Ctx, body: &[u8]) -> Result<Self, ApiError> {
        // The host is left out, because a retry may go to another server under another name.
        let target = ctx
            .parts
            .uri
            .path_and_query()
            .map_or("", |target| target.as_str());
        let body = ctx.original_body().unwrap_or(body);
        let mut digest = Sha256::new();
        for part in [
            ctx.parts.method.as_str().as_bytes(),
            target.as_bytes(),
            body,
        ] {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        // The body no longer has the field.
        for name in &ctx.accepted {
            digest.update(name.as_str());
        }
        let digest = digest.finalize().to_vec();
        let mut keys = ctx.parts.headers.get_all(IDEMPOTENCY_KEY).iter();
        let (id, keyed) = match (keys.next(), keys.next()) {
            (None, _) => (RequestId(ctx.store().env.new_id()), false),
            (Some(key), None) => (
                idempotent_request_id(ctx.principal().name(), parse_key(key)?),
                true,
            ),
            (Some(_), Some(_)) => {
                return Err(ApiError::bad_request(
                    "the request has two Idempotency-Key headers",
                ));
            }
        };
        Ok(RequestFingerprint { id, digest, keyed })
    }
}

/// Validates an idempotency key and returns its text. Surrounding quotes (a structured-field string) are removed.
pub(crate) fn parse_key(key: &HeaderValue) -> Result<&str, ApiError> {
    let text = key.to_str().ok().map(|text| {
        text.strip_prefix('"')
            .and_then(|t| t.strip_suffix('"'))
            .unwrap_or(text)
    });
    text.filter(|text| (1..=IDEMPOTENCY_KEY_MAX).contains(&text.len()))
        .ok_or_else(|| {
            ApiError::bad_request(format!(
                "Idempotency-Key must be 1 to {IDEMPOTENCY_KEY_MAX} printable ASCII characters"
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_overlong_keys_are_rejected() {
        let long = "a".repeat(IDEMPOTENCY_KEY_MAX + 1);
        for bad in ["", "\"\"", long.as_str()] {
            assert!(
                HeaderValue::from_str(bad).is_ok_and(|value| parse_key(&value).is_err()),
                "{bad}"
            );
        }
        let quoted = HeaderValue::from_static("\"abc\"");
        assert!(matches!(parse_key(&quoted), Ok("abc")));
    }
}
