//! Cache headers for a static site. A file with a content hash in its name is cached for a year. Every other file is
//! revalidated, so a deploy or a rollback shows at once, also behind a CDN.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use sha2::{Digest as _, Sha256};

/// Maximum size of a file whose ETag is a hash of its content. Larger files are validated by their time.
const HASHED_MAX: usize = 256 << 10;
/// The directories in which frameworks keep only versioned files.
const IMMUTABLE_DIRS: [&str; 3] = ["/_next/static/", "/_astro/", "/_app/immutable/"];

pub(super) async fn add_headers(mut request: Request, next: Next) -> Response {
    // A rollback brings back older files, so only an equal validator proves that nothing has changed.
    let known_time = request.headers_mut().remove(header::IF_MODIFIED_SINCE);
    let known_tags = request.headers_mut().remove(header::IF_NONE_MATCH);
    let is_immutable = has_content_hash(request.uri().path());
    // The ETag needs the content. The router removes the body again.
    if request.method() == Method::HEAD {
        *request.method_mut() = Method::GET;
    }
    let (mut head, mut body) = next.run(request).await.into_parts();
    let policy = match head.status.is_success() {
        true if is_immutable => "max-age=31536000, immutable",
        true => "no-cache",
        // During a rollout, an old replica lacks the new assets.
        false => "no-store",
    };
    head.headers
        .insert(header::CACHE_CONTROL, HeaderValue::from_static(policy));
    if head.status != StatusCode::OK {
        return Response::from_parts(head, body);
    }
    let length = head
        .headers
        .get(header::CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok()?.parse::<usize>().ok());
    if length.is_some_and(|length| length <= HASHED_MAX) {
        let Ok(content) = to_bytes(body, HASHED_MAX).await else {
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        head.headers.insert(header::ETAG, content_tag(&content));
        body = content.into();
    }
    let is_unchanged = match known_tags {
        Some(known) => head
            .headers
            .get(header::ETAG)
            .is_some_and(|tag| lists_tag(&known, tag)),
        None => {
            known_time.is_some() && known_time.as_ref() == head.headers.get(header::LAST_MODIFIED)
        }
    };
    if is_unchanged {
        head.status = StatusCode::NOT_MODIFIED;
        head.headers.remove(header::CONTENT_LENGTH);
        body = Body::empty();
    }
    Response::from_parts(head, body)
}

/// Returns a tag that is the same on every replica. It is weak, because compression changes the bytes.
fn content_tag(content: &[u8]) -> HeaderValue {
    let hash: String = Sha256::digest(content)
        .iter()
        .take(12)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    HeaderValue::from_str(&format!("W/\"{hash}\"")).expect("the tag is ASCII")
}

fn lists_tag(list: &HeaderValue, tag: &HeaderValue) -> bool {
    let (Ok(list), Ok(tag)) = (list.to_str(), tag.to_str()) else {
        return false;
    };
    list == "*" || list.contains(tag.trim_start_matches("W/"))
}

/// A wrong yes would keep an outdated file for a year, so names that could be words or dates do not count.
fn has_content_hash(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let Some((stem, extension)) = name
        .rsplit_once('.')
        .filter(|(_, extension)| *extension != "html")
    else {
        return false;
    };
    let is_hex = |part: &str| {
        part.len() >= 8
            && part.bytes().all(|byte| byte.is_ascii_hexdigit())
            && part.bytes().filter(u8::is_ascii_lowercase).count() >= 2
            && part.bytes().any(|byte| byte.is_ascii_digit())
    };
    // Vite and esbuild append eight characters of Base64 or Base32.
    let suffix = stem
        .get(stem.len().saturating_sub(9)..)
        .and_then(|end| end.strip_prefix('-'));
    let is_random = suffix.is_some_and(|hash| {
        let capitals = hash.bytes().filter(u8::is_ascii_uppercase).count();
        let has_digit = hash.bytes().any(|byte| byte.is_ascii_digit());
        let needed = if stem.starts_with("index-") { 2 } else { 3 };
        hash.len() == 8 && capitals + usize::from(has_digit) >= needed
    });
    let is_bundle = matches!(extension, "js" | "mjs" | "css");
    IMMUTABLE_DIRS.iter().any(|dir| path.contains(dir))
        || stem.split('.').skip(1).any(is_hex)
        || (is_bundle && stem.split('-').skip(1).any(is_hex))
        || (is_bundle && is_random && path.contains("/assets/"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tower::ServiceExt as _;

    use super::super::site::SiteKind;
    use super::super::tests::static_router;
    use super::*;

    #[test]
    fn only_names_with_a_content_hash_are_immutable() {
        for path in [
            "/assets/index-Bx3_k-Qa.js",
            "/assets/index-DiwrgTda.css",
            "/static/js/main.3f2a9c1b.chunk.js",
            "/_next/static/a/b.js",
        ] {
            assert!(has_content_hash(path), "{path}");
        }
        for path in [
            "/",
            "/sw.js",
            "/assets/app-DarkMode.css",
            "/report.20260101.pdf",
            "/user-3f2a9c1b.json",
            "/_astro/page",
        ] {
            assert!(!has_content_hash(path), "{path}");
        }
    }

    #[tokio::test]
    async fn page_is_revalidated_by_its_content_and_a_missing_asset_is_not_cached() {
        let dir = tempfile::tempdir().unwrap();
        let site = static_router(dir.path(), SiteKind::SinglePage);
        let get = |path: &str, name: &str, value: &str| {
            site.clone().oneshot(
                Request::get(path)
                    .header(name, value)
                    .body(Body::empty())
                    .unwrap(),
            )
        };
        std::fs::write(dir.path().join("index.html"), "one").unwrap();
        std::fs::write(dir.path().join("a.3f2a9c1b.js"), "").unwrap();
        for (path, policy) in [
            ("/orders/7", "no-cache"),
            ("/a.3f2a9c1b.js", "max-age=31536000, immutable"),
            ("/b.3f2a9c1b.js", "no-store"),
        ] {
            assert_eq!(
                get(path, "accept", "*/*").await.unwrap().headers()[header::CACHE_CONTROL],
                policy
            );
        }
        let page = get("/", "if-modified-since", "Fri, 01 Jan 2100 00:00:00 GMT")
            .await
            .unwrap();
        assert_eq!(page.status(), 200);
        let tag = page.headers()[header::ETAG].to_str().unwrap();
        for (text, status) in [("one", 304), ("two", 200)] {
            std::fs::write(dir.path().join("index.html"), text).unwrap();
            assert_eq!(
                get("/", "if-none-match", tag).await.unwrap().status(),
                status
            );
        }
    }
}
