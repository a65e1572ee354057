//! Sends a file of a volume, for `ingress.uploads`. The node's proxy calls this.
//!
//! Visitors wrote the file, so a browser must never run it. The workload owns the directory and the proxy is root, so no
//! symlink is followed, and only a regular file is opened.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use axum::response::Response;
use fancy_regex::Regex;
use optimus_detect::private_files;
use rustix::fs::{FileType, Mode, OFlags};

use super::site::{decode, is_sqlite};
use super::{error_page, serve_file};

/// The types that a browser shows without running scripts, after their extensions. All others are downloads.
const INLINE_TYPES: [(&str, &str); 21] = [
    ("avif", "image/avif"),
    ("bmp", "image/bmp"),
    ("css", "text/css"),
    ("flac", "audio/flac"),
    ("gif", "image/gif"),
    ("ico", "image/x-icon"),
    ("jpg jpeg jfif", "image/jpeg"),
    ("m4a", "audio/mp4"),
    ("mov", "video/quicktime"),
    ("mp3", "audio/mpeg"),
    ("mp4 m4v", "video/mp4"),
    ("ogg oga opus", "audio/ogg"),
    ("ogv", "video/ogg"),
    ("pdf", "application/pdf"),
    ("png apng", "image/png"),
    ("txt", "text/plain; charset=utf-8"),
    ("vtt", "text/vtt"),
    ("wav", "audio/wav"),
    ("webm", "video/webm"),
    ("webp", "image/webp"),
    ("woff2", "font/woff2"),
];

static PRIVATE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&private_files::pattern(false)).expect("the built-in pattern is valid")
});

/// Answers a GET or HEAD request whose path is relative to the directory `volume`.
pub async fn respond_with_upload(volume: PathBuf, request: Request<()>) -> Response {
    let Some(path) = decode(request.uri().path()) else {
        return error_page(StatusCode::NOT_FOUND);
    };
    let extension = path
        .rsplit('.')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let found = tokio::task::spawn_blocking(move || find(&volume, &path)).await;
    let Ok(Some(file)) = found else {
        return error_page(StatusCode::NOT_FOUND);
    };
    let mut response = serve_file(path_of(&file), request.map(|()| Body::empty())).await;
    set_headers(response.headers_mut(), &extension);
    response
}

/// Returns a handle to a file that visitors may have. Blocking.
fn find(volume: &Path, path: &str) -> Option<OwnedFd> {
    if path.contains("/.") || path.ends_with('/') || PRIVATE.is_match(path).unwrap_or(true) {
        return None;
    }
    // With these flags, a device or a pipe is not opened, and a symlink gives a handle to the link itself.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let mut handle = rustix::fs::open(volume, flags, Mode::empty()).ok()?;
    for name in path.split('/').skip(1) {
        handle = rustix::fs::openat(&handle, name, flags | OFlags::NOFOLLOW, Mode::empty()).ok()?;
    }
    let kind = FileType::from_raw_mode(rustix::fs::fstat(&handle).ok()?.st_mode);
    (kind == FileType::RegularFile && !is_sqlite(&path_of(&handle))).then_some(handle)
}

/// Returns a path that leads to this very file, even if the workload replaces its name.
fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn set_headers(headers: &mut HeaderMap, extension: &str) {
    let mut set = |name, value: &'static str| {
        headers.insert(name, HeaderValue::from_static(value));
    };
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    // An application may replace or delete a file at any time.
    set(header::CACHE_CONTROL, "no-cache");
    let is_listed = |names: &str| names.split(' ').any(|name| name == extension);
    if let Some((_, inline)) = INLINE_TYPES.into_iter().find(|(names, _)| is_listed(names)) {
        return set(header::CONTENT_TYPE, inline);
    }
    // An `<img>` needs the type of an SVG, and runs none of its scripts.
    let download = match extension {
        "svg" => "image/svg+xml",
        _ => "application/octet-stream",
    };
    set(header::CONTENT_TYPE, download);
    // Either header is enough, which matters because `ingress.headers` often replaces the policy.
    set(header::CONTENT_DISPOSITION, "attachment");
    set(header::CONTENT_SECURITY_POLICY, "sandbox");
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::super::tests::write;
    use super::*;

    async fn get(volume: &Path, request: axum::http::request::Builder) -> Response<String> {
        let response = respond_with_upload(volume.to_owned(), request.body(()).unwrap()).await;
        let (head, body) = response.into_parts();
        let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
        Response::from_parts(head, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn only_types_without_scripts_are_shown_inline() {
        let dir = tempfile::tempdir().unwrap();
        for (file, content_type, is_download) in [
            ("2026/photo.JPG", "image/jpeg", false),
            ("terms.pdf", "application/pdf", false),
            ("logo.svg", "image/svg+xml", true),
            ("page.png.html", "application/octet-stream", true),
            ("feed.xml", "application/octet-stream", true),
            ("worker.js", "application/octet-stream", true),
            ("png", "application/octet-stream", true),
        ] {
            write(dir.path(), file, "<script></script>");
            let response = get(dir.path(), Request::get(format!("/{file}"))).await;
            let headers = response.headers();
            assert_eq!(response.body(), "<script></script>");
            assert_eq!(headers[header::CONTENT_TYPE], content_type, "{file}");
            assert_eq!(headers[header::X_CONTENT_TYPE_OPTIONS], "nosniff");
            for name in [header::CONTENT_DISPOSITION, header::CONTENT_SECURITY_POLICY] {
                assert_eq!(headers.contains_key(name), is_download, "{file}");
            }
        }
    }

    #[tokio::test]
    async fn only_regular_public_files_of_the_volume_are_sent() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("media");
        for file in [
            "a b.txt",
            "a/index.html",
            ".env",
            ".well-known/a",
            "dump.sql",
            "../other/a.txt",
        ] {
            write(&volume, file, "0123456789");
        }
        write(&volume, "store", "SQLite format 3\0rows");
        symlink("../other", volume.join("dir")).unwrap();
        symlink("../other/a.txt", volume.join("link.txt")).unwrap();
        rustix::fs::mknodat(
            rustix::fs::CWD,
            volume.join("pipe"),
            FileType::Fifo,
            Mode::RUSR,
            0,
        )
        .unwrap();
        let hidden = "/ /a /a/ /.env /%2eenv /.well-known/a /dump.sql /store /dir/a.txt /link.txt /pipe /none \
            /../other/a.txt /%2e%2e%2fother/a.txt /a%20b.txt%00";
        for path in hidden.split_whitespace() {
            assert_eq!(
                get(&volume, Request::get(path)).await.status(),
                404,
                "{path}"
            );
        }
        let range = Request::get("/a%20b.txt").header(header::RANGE, "bytes=2-4");
        let part = get(&volume, range).await;
        assert_eq!((part.status().as_u16(), part.body().as_str()), (206, "234"));
    }
}
