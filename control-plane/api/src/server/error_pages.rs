//! Serves the documentation of each error code, which the `docs` member of a problem links to.
//!
//! The pages contain no cluster data and require no credential, so that the link in a 401 response works too.

use axum::body::Body;
use axum::response::Response;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use optimus_common::reason::{CODES, Code};

use crate::problem::ApiError;

/// Returns the plain text page of an error code.
pub(super) fn serve(method: &Method, code: &str) -> Result<Response, ApiError> {
    let Some(Code { code, title, about }) = CODES
        .iter()
        .find(|known| known.code.eq_ignore_ascii_case(code))
    else {
        return Err(ApiError::not_found("unknown error code")
            .hint("use the `code` of an error response, such as OPT-1104"));
    };
    if !matches!(*method, Method::GET | Method::HEAD) {
        return Err(ApiError::method_not_allowed(method, "GET, HEAD".into()));
    }
    let mut response = Response::new(Body::from(format!("{code}: {title}\n\n{about}\n")));
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    Ok(response)
}
