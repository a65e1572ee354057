//! Parses HCL. A file in the older HCL1 syntax is rewritten to HCL2 first.

use hcl::Body;

/// Parsing and evaluation are recursive, so deeper nesting could overflow the stack.
pub(super) const DEPTH_MAX: usize = 64;
/// Starts an identifier that holds, in hexadecimal, a key that is not a valid HCL2 identifier.
const ENCODED_KEY: &str = "hcl1_key_";
const HINT: &str =
    "write one `name = value` or `block {` on each line, and `$${` for a literal `${`";

pub(super) fn parse(text: &str) -> Result<Body, String> {
    let mut depths = text.bytes().scan(0usize, |depth, byte| {
        *depth = (*depth + usize::from(b"{[(".contains(&byte)))
            .saturating_sub(usize::from(b"}])".contains(&byte)));
        Some(*depth)
    });
    if depths.any(|depth| depth > DEPTH_MAX) {
        return Err(format!(
            "the file is nested more than {DEPTH_MAX} levels deep"
        ));
    }
    let error = match hcl::edit::parser::parse_body(text) {
        Ok(body) => return Ok(body.into()),
        Err(error) => error,
    };
    let rewritten = Rewriter::run(text);
    hcl::edit::parser::parse_body(&rewritten.text)
        .map(Body::from)
        .map_err(|second| {
            // The attempt that got further points at the real mistake.
            let second_line = rewritten
                .origins
                .get(second.location().line() - 1)
                .copied()
                .unwrap_or(0);
            let (line, error) = if second_line > error.location().line() {
                (second_line, second)
            } else {
                (error.location().line(), error)
            };
            format!("line {line}: {}; {HINT}", error.message())
        })
}

/// Returns a key as the file spells it.
pub(super) fn decode_key(key: &str) -> String {
    let decode = |hex: &str| {
        let bytes = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
        String::from_utf8(bytes.collect::<Option<_>>()?).ok()
    };
    key.strip_prefix(ENCODED_KEY)
        .and_then(decode)
        .unwrap_or_else(|| key.to_owned())
}

/// Rewrites what only HCL1 allows: quoted and dotted keys, commas or no separator between attributes, nested blocks on
/// one line, blocks in objects, and `${` as plain text.
struct Rewriter {
    text: String,
    /// The original line number of each line of `text`.
    origins: Vec<usize>,
    line: usize,
    open_brackets: Vec<Bracket>,
    /// Whether the previous token was `=`.
    expects_value: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bracket {
    Block,
    Object,
    List,
}

impl Rewriter {
    fn run(mut rest: &str) -> Self {
        let mut rewriter = Rewriter {
            text: String::new(),
            origins: vec![1],
            line: 1,
            open_brackets: Vec::new(),
            expects_value: false,
        };
        while !rest.is_empty() {
            let (token, after) = rest.split_at(token_length(rest));
            let output = rewriter.rewrite(token, after.trim_start_matches([' ', '\t']));
            let last_line = rewriter.line + token.matches('\n').count();
            rewriter.origins.extend(
                (1..=output.matches('\n').count()).map(|n| last_line.min(rewriter.line + n)),
            );
            rewriter.text.push_str(&output);
            rewriter.line = last_line;
            rest = after;
        }
        rewriter
    }

    fn rewrite(&mut self, token: &str, next: &str) -> String {
        if token.trim().is_empty() {
            return token.into();
        }
        let is_value = std::mem::replace(&mut self.expects_value, token == "=");
        let inside = self.open_brackets.last().copied();
        let is_name = |text: &str| text.starts_with(|c| c == '"' || is_word(c));
        let starts_line = || self.text.trim_end_matches([' ', '\t']).ends_with('\n');
        let is_key = is_name(token) && next.starts_with('=') && !next.starts_with("==");
        if is_key || (token.starts_with('"') && next.starts_with('{') && starts_line()) {
            let hex: String = token
                .trim_matches('"')
                .bytes()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            return format!("\n{ENCODED_KEY}{hex}");
        }
        match token {
            "{" if is_value || inside.is_some_and(|bracket| bracket != Bracket::Block) => {
                self.open_brackets.push(Bracket::Object)
            }
            "{" => self.open_brackets.push(Bracket::Block),
            "[" | "(" => self.open_brackets.push(Bracket::List),
            "}" | "]" | ")" => _ = self.open_brackets.pop(),
            _ => {}
        }
        let output = match token {
            "{" if !is_value && inside == Some(Bracket::Object) => "= {\n".into(),
            "{" => "{\n".into(),
            "}" => "\n}".into(),
            "," if inside != Some(Bracket::List) => "\n".into(),
            _ if token.starts_with('"') || token.starts_with("<<") => {
                let escaped = token
                    .replace("$${", "${")
                    .replace("${", "$${")
                    .replace("%%{", "%{")
                    .replace("%{", "%%{");
                escaped
                    .replace("$${var.", "${var.")
                    .replace("$${local.", "${local.")
            }
            _ => token.to_owned(),
        };
        let ends_item = matches!(token, "}" | "]") || (is_value && is_name(token));
        if ends_item && is_name(next) {
            output + "\n"
        } else {
            output
        }
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || "_-.".contains(c)
}

/// Returns the length of the comment, string, heredoc, word or single character that starts the text.
fn token_length(text: &str) -> usize {
    let line_end = || text.find('\n').unwrap_or(text.len());
    if text.starts_with('#') || text.starts_with("//") {
        line_end()
    } else if text.starts_with("/*") {
        text.find("*/").map_or(text.len(), |at| at + 2)
    } else if text.starts_with("<<") {
        let marker = text[2..line_end()].trim_start_matches('-').trim();
        let mut end = 0;
        let is_closed = text.split('\n').any(|line| {
            end += line.len() + 1;
            line.trim() == marker
        });
        if is_closed { end - 1 } else { text.len() }
    } else if text.starts_with('"') {
        let mut is_escaped = true;
        let closing = text.find(|c| {
            let closes = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            closes
        });
        closing.map_or(text.len(), |at| at + 1)
    } else {
        let first = text.chars().next().map_or(0, char::len_utf8);
        text.find(|c| !is_word(c)).unwrap_or(text.len()).max(first)
    }
}
