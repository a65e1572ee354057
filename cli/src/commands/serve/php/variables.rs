//! Converts a request to the CGI variables that PHP shows in `$_SERVER`.

use std::net::SocketAddr;
use std::path::Path;

use axum::extract::ConnectInfo;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, header};

use super::super::site::Script;
use super::fastcgi::Variable;

/// WordPress offers permalinks without `/index.php` only on servers that it knows to have a front controller.
const SERVER_SOFTWARE: &str = "optimus (like nginx)";

pub(super) fn of_request(head: &Parts, root: &Path, script: &Script, length: u64) -> Vec<Variable> {
    let text = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    // The ingress replaces these two headers, so a visitor cannot choose them.
    let is_https = text("x-forwarded-proto") == Some("https");
    let peer = head
        .extensions
        .get::<ConnectInfo<SocketAddr>>()
        .map(|peer| peer.0);
    let client = text("x-real-ip")
        .map(str::to_owned)
        .or(peer.map(|peer| peer.ip().to_string()));
    let host = text("host").and_then(|host| host.parse::<Authority>().ok());
    let host = host.as_ref().or(head.uri.authority());
    let port = host
        .and_then(Authority::port_u16)
        .unwrap_or(if is_https { 443 } else { 80 });
    let root = root.display();
    let always = [
        ("GATEWAY_INTERFACE", "CGI/1.1".to_owned()),
        ("SERVER_SOFTWARE", SERVER_SOFTWARE.to_owned()),
        ("SERVER_PROTOCOL", "HTTP/1.1".to_owned()),
        (
            "SERVER_NAME",
            host.map_or("localhost", Authority::host).to_owned(),
        ),
        ("SERVER_PORT", port.to_string()),
        (
            "REQUEST_SCHEME",
            if is_https { "https" } else { "http" }.to_owned(),
        ),
        ("REQUEST_METHOD", head.method.to_string()),
        (
            "REQUEST_URI",
            head.uri
                .path_and_query()
                .map_or("/", |target| target.as_str())
                .to_owned(),
        ),
        ("QUERY_STRING", script.query.clone()),
        ("DOCUMENT_ROOT", root.to_string()),
        ("SCRIPT_FILENAME", format!("{root}{}", script.name)),
        ("SCRIPT_NAME", script.name.clone()),
        // php-cgi runs no script without it.
        ("REDIRECT_STATUS", "200".to_owned()),
    ];
    let has_body = length > 0 || head.headers.contains_key(header::CONTENT_LENGTH);
    let optional = [
        ("HTTPS", is_https.then(|| "on".to_owned())),
        ("HTTP_HOST", host.map(Authority::to_string)),
        ("REMOTE_ADDR", client),
        ("REMOTE_PORT", peer.map(|peer| peer.port().to_string())),
        (
            "PATH_INFO",
            Some(script.path_info.clone()).filter(|path| !path.is_empty()),
        ),
        ("CONTENT_TYPE", text("content-type").map(str::to_owned)),
        ("CONTENT_LENGTH", has_body.then(|| length.to_string())),
    ];
    let present = optional
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let mut variables: Vec<Variable> = (always.into_iter().chain(present))
        .map(|(name, value)| (name.to_owned(), value.into_bytes()))
        .collect();
    for name in head.headers.keys().filter(|name| is_passed(name.as_str())) {
        let values: Vec<&[u8]> = head
            .headers
            .get_all(name)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        let separator = if name == header::COOKIE { b"; " } else { b", " };
        let name = name.as_str().to_ascii_uppercase().replace('-', "_");
        variables.push((format!("HTTP_{name}"), values.join(&separator[..])));
    }
    variables
}

/// `Proxy` would set `HTTP_PROXY`, and `X_Real_IP` or `X.Real.IP` would pass for a header that the ingress sets.
fn is_passed(name: &str) -> bool {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_plain && !matches!(name, "proxy" | "host" | "transfer-encoding")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn php_sees_the_visitor_and_no_header_that_could_pass_for_another() {
        let request = Request::post("/index.php/a?b=1")
            .header("host", "shop.example")
            .header("x-forwarded-proto", "https")
            .header("x-real-ip", "192.0.2.7")
            .header("x_forwarded_user", "admin")
            .header("proxy", "http://192.0.2.8")
            .header("cookie", "a=1")
            .header("cookie", "b=2");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let script = Script {
            name: "/index.php".into(),
            path_info: "/a".into(),
            query: "b=1".into(),
        };
        let variables = of_request(&head, Path::new("/app"), &script, 5);
        for (name, expected) in [
            ("HTTPS", Some("on")),
            ("SERVER_PORT", Some("443")),
            ("REMOTE_ADDR", Some("192.0.2.7")),
            ("SCRIPT_FILENAME", Some("/app/index.php")),
            ("PATH_INFO", Some("/a")),
            ("CONTENT_LENGTH", Some("5")),
            ("HTTP_COOKIE", Some("a=1; b=2")),
            ("HTTP_X_FORWARDED_USER", None),
            ("HTTP_PROXY", None),
        ] {
            let found = variables.iter().find(|(known, _)| known == name);
            assert_eq!(
                found.map(|(_, value)| value.as_slice()),
                expected.map(str::as_bytes),
                "{name}"
            );
        }
    }
}
