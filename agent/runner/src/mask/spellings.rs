//! Lists the forms in which programs commonly write a secret.

use std::collections::BTreeSet;
use std::fmt::Write;

/// Minimum length of a text that is searched for. A shorter one occurs in most outputs by chance.
pub const SECRET_LENGTH_MIN: usize = 6;

/// The punctuation that URL encoders leave alone, and what they write for a space: RFC 3986, Go's `QueryEscape`, HTML
/// forms, Python's `quote` and JavaScript's `encodeURIComponent`.
const URL_ENCODINGS: [(&str, &str); 5] = [
    ("-._~", "%20"),
    ("-._~", "+"),
    ("-._*", "+"),
    ("-._~/", "%20"),
    ("-._~!*'()", "%20"),
];
/// The further characters that JSON encoders escape: none, those of Python, those of PHP and those of Go.
const JSON_ESCAPES: [fn(char) -> bool; 4] = [
    |_| false,
    |c| !c.is_ascii(),
    |c| !c.is_ascii() || c == '/',
    |c| "<>&".contains(c),
];
const BASE64_ALPHABET: &[u8; 64] =
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
/// The line length of the `base64` command.
const BASE64_LINE: usize = 76;
/// A shorter last line reveals little, and the shortest pattern determines the cost of the search.
const BASE64_LINE_MIN: usize = 20;
/// Maximum number of `@` characters in one URL that are tried as the end of its password.
const PASSWORD_ENDS_MAX: usize = 4;
/// Maximum number of passwords taken from one secret.
const PASSWORDS_MAX: usize = 64;

/// Returns a secret as plain text, in a URL, in JSON and in base64. The passwords of its URLs are secrets too.
pub fn spellings(secret: &str) -> BTreeSet<String> {
    let secret = secret.trim();
    let mut texts = BTreeSet::from([secret.to_owned()]);
    for password in passwords(secret) {
        texts.extend([password.to_owned(), percent_decode(password)]);
    }
    let mut found = BTreeSet::new();
    for text in texts.iter().filter(|text| text.len() >= SECRET_LENGTH_MIN) {
        found.insert(text.clone());
        found.extend(URL_ENCODINGS.map(|(kept, space)| percent_encode(text, kept, space)));
        found.extend(JSON_ESCAPES.map(|is_escaped| json_escape(text, is_escaped)));
        // Base64 depends on the offset, as in `user:TOKEN`.
        for encoded in [0, 1, 2].map(|offset| base64(text, offset)) {
            found.insert(encoded.replace('+', "-").replace('/', "_"));
            found.insert(encoded);
        }
    }
    found
}

/// Returns the texts to mask in a log. None spans lines, because programs prefix and reorder lines.
pub fn line_patterns(secret: &str) -> BTreeSet<String> {
    let secret = secret.trim();
    let mut found = spellings(secret);
    let encoded = base64(secret, 0);
    let starts = (0..encoded.len()).step_by(BASE64_LINE);
    let wrapped = starts.map(|at| &encoded[at..encoded.len().min(at + BASE64_LINE)]);
    let wrapped = wrapped.filter(|line| line.len() >= BASE64_LINE_MIN);
    let lines = secret.lines().map(str::trim);
    let lines = lines.filter(|line| line.len() >= SECRET_LENGTH_MIN);
    found.extend(lines.chain(wrapped).map(str::to_owned));
    found.insert(secret.to_owned());
    found.retain(|pattern| !pattern.is_empty() && !pattern.contains('\n'));
    found
}

/// Returns the passwords in `scheme://user:PASSWORD@host` and in `password=PASSWORD`.
///
/// A URL parser would reject many connection strings, such as those with several hosts or an unescaped `/` or `@`.
fn passwords(secret: &str) -> impl Iterator<Item = &str> {
    const PARAMETER: &str = "password=";
    let ends_url = |c: char| c.is_whitespace() || c == '"';
    let in_authority = secret.split("://").skip(1).flat_map(move |rest| {
        let url = rest.split(ends_url).next().unwrap_or_default();
        let ends = url.match_indices('@').take(PASSWORD_ENDS_MAX);
        ends.filter_map(move |(at, _)| Some(url[..at].split_once(':')?.1))
    });
    let starts: Vec<usize> = secret
        .to_ascii_lowercase()
        .match_indices(PARAMETER)
        .map(|(at, _)| at + PARAMETER.len())
        .collect();
    let in_parameter = starts.into_iter().filter_map(move |start| {
        let value = &secret[start..];
        match value.chars().next()? {
            quote @ ('"' | '\'') => value.split(quote).nth(1),
            _ => value
                .split(|c: char| ends_url(c) || "&;'".contains(c))
                .next(),
        }
    });
    in_authority.chain(in_parameter).take(PASSWORDS_MAX)
}

fn percent_encode(text: &str, kept: &str, space: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || kept.as_bytes().contains(&byte) {
            encoded.push(char::from(byte));
        } else if byte == b' ' {
            encoded.push_str(space);
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

fn percent_decode(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = Vec::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        let escape = piece.split_at_checked(2);
        let decoded =
            escape.and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = decoded.unwrap_or((b'%', piece));
        bytes.push(byte);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn json_escape(text: &str, is_escaped: fn(char) -> bool) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            '/' if is_escaped(c) => escaped.push_str("\\/"),
            _ if c < ' ' || is_escaped(c) => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    let _ = write!(escaped, "\\u{unit:04x}");
                }
            }
            _ => escaped.push(c),
        }
    }
    escaped
}

/// Encodes a text that follows `offset` other bytes. The characters that also depend on a neighbour are left out.
fn base64(text: &str, offset: usize) -> String {
    let bytes = text.as_bytes();
    let first_bit = (6 - offset * 8 % 6) % 6;
    (first_bit..(bytes.len() * 8).saturating_sub(5))
        .step_by(6)
        .map(|bit| {
            let next = bytes.get(bit / 8 + 1).copied().unwrap_or(0);
            let window = usize::from(u16::from_be_bytes([bytes[bit / 8], next]));
            char::from(BASE64_ALPHABET[(window >> (10 - bit % 8)) & 63])
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::passwords;

    #[test]
    fn quoted_password_ends_at_its_quote() {
        let found: Vec<&str> = passwords("host=db password='a b;c' user=x").collect();
        assert_eq!(found, ["a b;c"]);
    }
}
