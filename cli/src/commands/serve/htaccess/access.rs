//! The directives that grant or deny access: `Require`, and the older `Order`, `Allow` and `Deny`.

use std::net::IpAddr;

use optimus_common::Cidr;

use super::Verdict;
use super::syntax::Line;

/// The result of the sections that have been applied. A later section replaces the parts that it mentions.
#[derive(Default)]
pub(super) struct Access {
    by_require: Verdict,
    by_order: Verdict,
    forbids_scripts: bool,
}

/// Returns whether [`Access::apply`] reads a directive.
pub(super) fn is_directive(line: &Line) -> bool {
    matches!(line.name.as_str(), "require" | "order" | "allow" | "deny")
        || runs_scripts(line).is_some()
}

/// Returns whether a directive can deny a request.
pub(super) fn restricts(line: &Line) -> bool {
    line.name == "deny"
        || (line.name == "require" && !line.argument(1).eq_ignore_ascii_case("granted"))
}

/// Returns whether a directive can be evaluated. Passwords, host names and variables cannot.
pub(super) fn is_supported(line: &Line) -> bool {
    !matches!(line.name.as_str(), "require" | "allow" | "deny") || includes(line, None).is_some()
}

impl Access {
    /// Applies the directives of one section of the file in `dir`.
    pub fn apply(&mut self, lines: &[&Line], dir: &str, client: Option<IpAddr>) {
        let named =
            |name: &'static str| lines.iter().copied().filter(move |line| line.name == name);
        let has_client = |line: &Line| includes(line, client) == Some(true);
        let verdict = |is_granted: bool| match lines.iter().find(|line| !is_supported(line)) {
            Some(line) => Verdict::unsupported(dir, line),
            None if is_granted => Verdict::Granted,
            None => Verdict::Denied,
        };
        if let Some(runs) = lines.iter().rev().find_map(|line| runs_scripts(line)) {
            self.forbids_scripts = !runs;
        }
        if named("require").next().is_some() {
            let of_kind = |kind: &'static str| {
                named("require").filter(move |line| line.argument(0).eq_ignore_ascii_case(kind))
            };
            // A list of addresses decides, whether it is in `<RequireAny>` or in `<RequireAll>`.
            let listed: Vec<&Line> = of_kind("ip").chain(of_kind("local")).collect();
            let is_included = match listed.is_empty() {
                true => of_kind("all").all(has_client),
                false => listed.into_iter().any(has_client),
            };
            self.by_require = verdict(is_included && !of_kind("not").any(has_client));
        }
        if ["order", "allow", "deny"]
            .into_iter()
            .any(|name| named(name).next().is_some())
        {
            let order = named("order")
                .next_back()
                .map(|line| line.argument(0).to_ascii_lowercase());
            let is_allowed = named("allow").any(has_client);
            let is_denied = named("deny").any(has_client);
            self.by_order = verdict(match order.is_none_or(|order| order.starts_with("deny")) {
                true => is_allowed || !is_denied,
                false => is_allowed && !is_denied,
            });
        }
    }

    pub fn verdict(self, is_script: bool) -> Verdict {
        match is_script && self.forbids_scripts {
            true => Verdict::Denied,
            false => self.by_require.max(self.by_order),
        }
    }
}

/// Returns whether the clients that a directive lists include this one, or `None` if that cannot be evaluated.
fn includes(line: &Line, client: Option<IpAddr>) -> Option<bool> {
    let text = line.arguments.join(" ").to_ascii_lowercase();
    let words: Vec<&str> = text
        .split_whitespace()
        .take_while(|word| !word.starts_with('#'))
        .collect();
    let networks: &[&str] = match words.as_slice() {
        ["all", "granted"] | ["from", "all"] => return Some(true),
        ["all", "denied"] | ["from", "none"] => return Some(false),
        ["local"] => &["localhost"],
        ["ip" | "from", networks @ ..] | ["not", "ip", networks @ ..] => networks,
        _ => return None,
    };
    let networks: Vec<Cidr> = networks
        .iter()
        .map(|text| network(text))
        .collect::<Option<_>>()?;
    Some(client.is_some_and(|client| networks.iter().any(|network| network.contains(client))))
}

/// Parses an address or a network. Apache also accepts the first bytes of an address, such as `10.1`.
fn network(text: &str) -> Option<Cidr> {
    let start = text.trim_end_matches('.');
    let full = match (text, start.split('.').count()) {
        ("localhost", _) => "127.0.0.0/8".to_owned(),
        (_, bytes @ 1..=3) if !text.contains(':') => {
            format!("{start}{}/{}", ".0".repeat(4 - bytes), 8 * bytes)
        }
        _ => text.to_owned(),
    };
    full.parse().ok()
}

/// Returns whether a directive turns PHP on or off, if it does either.
fn runs_scripts(line: &Line) -> Option<bool> {
    let word = |index| line.argument(index).to_ascii_lowercase();
    match (line.name.as_str(), word(0).as_str()) {
        ("php_flag", "engine") => Some(matches!(word(1).as_str(), "on" | "1")),
        ("sethandler", "none" | "default-handler") => Some(false),
        _ => None,
    }
}
