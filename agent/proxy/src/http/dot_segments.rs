//! Detects request paths that could lead out of the prefix that they start with. Pure.
//!
//! Routes, exempt paths and path limits all compare prefixes, and applications disagree about how to resolve a path. The
//! ingress therefore refuses a path that any of them could resolve upwards. Browsers resolve `..` before they send it.

/// Returns whether an application could find the segment `..` in a path.
pub fn has_parent_segment(path: &str) -> bool {
    if path.contains('%') {
        return any_parent(&decode_fully(path));
    }
    path.contains("..") && any_parent(path.as_bytes())
}

fn any_parent(path: &[u8]) -> bool {
    path.split(|byte| matches!(byte, b'/' | b'\\'))
        .any(is_parent)
}

/// Servlet containers drop a segment's parameters, C programs stop at a zero byte, and a second proxy may parse the
/// decoded path as a URL.
fn is_parent(segment: &[u8]) -> bool {
    let mut parts = segment.split(|byte| matches!(byte, b';' | b'?' | b'#' | 0));
    parts.next().is_some_and(|name| name.trim_ascii() == b"..")
}

/// Decodes percent escapes, including those that decoding produces, in linear time.
fn decode_fully(path: &str) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut decoded = Vec::with_capacity(path.len());
    for byte in path.bytes() {
        decoded.push(byte);
        while let [.., b'%', high, low] = decoded[..]
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            decoded.truncate(decoded.len() - 3);
            decoded.push((high * 16 + low) as u8);
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_segment_is_found_in_every_spelling() {
        for path in [
            "/..",
            "/api/../a",
            "/api/%2e%2E/a",
            "/api/.%2e",
            "/api/%252e%252e/a",
            "/api/%25%32%65./a",
            "/api/..%2fa",
            "/api/x%2F..%2F..",
            "/api/..\\a",
            "/api/x%5c..%5Ca",
            "/api/..;v=1/a",
            "/api/..%3b/a",
            "/api/..%00",
            "/api/..%20/a",
            "/api/..%3f",
        ] {
            assert!(has_parent_segment(path), "{path}");
        }
    }

    #[test]
    fn other_dots_and_escapes_pass() {
        for path in [
            "/",
            "*",
            "/.well-known/a",
            "/debian/./Packages",
            "/compare/v1..v2",
            "/chunks/%5B...slug%5D.js",
            "/..data/a../...",
            "/files/a%2Fb%2Etxt",
            "/100%/%zz/%2",
        ] {
            assert!(!has_parent_segment(path), "{path}");
        }
    }
}
