//! Response compression for clients that accept it. A page of 100 workloads shrinks to a tenth of its size.

use axum::body::HttpBody;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, ETAG};
use http::{HeaderMap, HeaderValue, StatusCode};
use tower_http::compression::{CompressionLayer, CompressionLevel, Predicate};

/// Smaller responses already fit in a packet or two.
const MIN_SIZE: u64 = 2048;

/// Selects the responses to compress.
///
/// A 201 response is never compressed, because it may contain a credential. Next to attacker-chosen text, the
/// compressed length would leak the credential.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompressionPredicate;

impl Predicate for CompressionPredicate {
    fn should_compress<B: HttpBody>(&self, response: &http::Response<B>) -> bool {
        let is_json = response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind == "application/json");
        // Streams have no known length and are passed through.
        response.status() == StatusCode::OK
            && is_json
            && response
                .body()
                .size_hint()
                .exact()
                .is_some_and(|size| size >= MIN_SIZE)
    }
}

pub(crate) fn layer() -> CompressionLayer<CompressionPredicate> {
    CompressionLayer::new()
        .quality(CompressionLevel::Fastest)
        .compress_when(CompressionPredicate)
}

/// Marks the ETag of a compressed response as weak: the tag then identifies the content, not the exact bytes.
pub(crate) fn weaken_etag(headers: &mut HeaderMap) {
    if !headers.contains_key(CONTENT_ENCODING) {
        return;
    }
    let strong = headers
        .get(ETAG)
        .and_then(|tag| tag.to_str().ok())
        .filter(|tag| tag.starts_with('"'));
    if let Some(weak) = strong.and_then(|tag| HeaderValue::try_from(format!("W/{tag}")).ok()) {
        headers.insert(ETAG, weak);
    }
}
