//! Expands the variables and back-references in the conditions and targets of rewrite rules.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::Subject;

/// The characters that a URL cannot contain.
pub(super) const INVALID_IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'\\');
/// The characters that would change the meaning of a URL if a decoded path were copied into it.
const SPECIAL_IN_URL: &AsciiSet = &INVALID_IN_URL
    .add(b'%')
    .add(b'?')
    .add(b'#')
    .add(b'&')
    .add(b'+');

/// The groups of a regular expression's match.
#[derive(Default)]
pub(super) struct Groups {
    pub texts: Vec<String>,
    /// Whether they come from a decoded path, and not from a query or a header.
    pub is_decoded: bool,
}

/// The values that a template can refer to.
pub(super) struct Context<'a> {
    pub subject: &'a Subject<'a>,
    /// `$0` to `$9`.
    pub rule: Groups,
    /// `%0` to `%9`.
    pub condition: Groups,
    /// The variables that the `E` flag has set.
    pub env: BTreeMap<String, String>,
    /// Whether other environment variables are unknown, rather than empty. An ignored `SetEnvIf` may set them.
    pub is_strict: bool,
}

pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, SPECIAL_IN_URL).to_string()
}

/// Returns whether a template or a variable's name refers to the decoded path.
pub(super) fn is_decoded(template: &str) -> bool {
    ["REQUEST_URI", "_FILENAME", "DOCUMENT_ROOT", "$"]
        .iter()
        .any(|name| template.contains(*name))
}

impl Context<'_> {
    /// Returns `None` if a variable is unknown. With `is_url`, decoded values are encoded again.
    pub fn expand(&self, template: &str, is_url: bool) -> Option<String> {
        let mut text = String::new();
        let mut chars = template.chars().peekable();
        while let Some(c) = chars.next() {
            let (value, needs_encoding) = match (c, chars.peek().copied()) {
                ('\\', Some(_)) => (chars.next()?.to_string(), false),
                ('$' | '%', Some('0'..='9')) => {
                    let groups = if c == '$' {
                        &self.rule
                    } else {
                        &self.condition
                    };
                    let index = chars.next()?.to_digit(10)? as usize;
                    (
                        groups.texts.get(index).cloned().unwrap_or_default(),
                        groups.is_decoded,
                    )
                }
                ('%', Some('{')) => {
                    let name: String = chars.by_ref().skip(1).take_while(|c| *c != '}').collect();
                    (self.variable(&name)?, is_decoded(&name))
                }
                // This refers to a `RewriteMap`.
                ('$', Some('{')) => return None,
                _ => (c.to_string(), false),
            };
            let value = if is_url && needs_encoding {
                encode(&value)
            } else {
                value
            };
            text.push_str(&value);
        }
        Some(text)
    }

    fn variable(&self, name: &str) -> Option<String> {
        let subject = self.subject;
        let head = subject.head;
        let header = |name: &str| {
            let value = head.headers.get(name.replace('_', "-"));
            value.map_or_else(String::new, |value| {
                String::from_utf8_lossy(value.as_bytes()).into_owned()
            })
        };
        Some(match name.to_ascii_uppercase().as_str() {
            "REQUEST_URI" => subject.path.to_owned(),
            "REQUEST_FILENAME" | "SCRIPT_FILENAME" => {
                format!("{}{}", subject.root.display(), subject.file)
            }
            "DOCUMENT_ROOT" => subject.root.display().to_string(),
            "REQUEST_METHOD" => head.method.to_string(),
            "QUERY_STRING" => subject.query.to_owned(),
            "THE_REQUEST" => format!("{} {} HTTP/1.1", head.method, head.uri),
            "REMOTE_ADDR" | "REMOTE_HOST" => header("x-real-ip"),
            "SERVER_NAME" => header("host"),
            // The ingress redirects to HTTPS where there is a certificate, so rules that do so must never apply.
            "HTTPS" => "on".to_owned(),
            "SERVER_PORT" => "443".to_owned(),
            "REQUEST_SCHEME" | "HTTP:X-FORWARDED-PROTO" => "https".to_owned(),
            "ENV:REDIRECT_STATUS" if subject.is_rewritten => "200".to_owned(),
            "ENV:REDIRECT_STATUS" => String::new(),
            upper => match name.strip_prefix("ENV:") {
                Some(key) => self
                    .env
                    .get(key)
                    .cloned()
                    .or((!self.is_strict).then(String::new))?,
                None => header(
                    upper
                        .strip_prefix("HTTP_")
                        .or(upper.strip_prefix("HTTP:"))?,
                ),
            },
        })
    }
}
