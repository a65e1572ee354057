//! The directives that grant or deny access: `Require`, and the older `Order`, `Allow` and `Deny`.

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
    line.name == "deny" || (line.name == "require" && requirement(line, "") != Verdict::Granted)
}

impl Access {
    /// Applies the directives of one section of the file in `dir`.
    pub fn apply(&mut self, lines: &[&Line], dir: &str) {
        let named =
            |name: &'static str| lines.iter().copied().filter(move |line| line.name == name);
        // The strictest requirement decides, which never grants more than `<RequireAny>` or `<RequireAll>` would.
        if let Some(verdict) = named("require").map(|line| requirement(line, dir)).max() {
            self.by_require = verdict;
        }
        if let Some(runs) = lines.iter().rev().find_map(|line| runs_scripts(line)) {
            self.forbids_scripts = !runs;
        }
        if ["order", "allow", "deny"]
            .into_iter()
            .all(|name| named(name).next().is_none())
        {
            return;
        }
        let is_for_all = |line: &Line| {
            line.arguments
                .iter()
                .any(|word| word.eq_ignore_ascii_case("all"))
        };
        let for_all = |name| named(name).any(is_for_all);
        let for_some = |name| {
            named(name)
                .next()
                .map(|line| Verdict::unsupported(dir, line))
        };
        let order = named("order")
            .next_back()
            .map(|line| line.argument(0).to_ascii_lowercase());
        let denies_by_default = order.is_some_and(|order| !order.starts_with("deny"));
        self.by_order = match (denies_by_default, for_all("allow"), for_all("deny")) {
            (true, _, true) => Verdict::Denied,
            (false, true, _) => Verdict::Granted,
            (true, false, false) | (false, false, true) => {
                for_some("allow").unwrap_or(Verdict::Denied)
            }
            (true, true, false) | (false, false, false) => for_some("deny").unwrap_or_default(),
        };
    }

    pub fn verdict(self, is_script: bool) -> Verdict {
        match is_script && self.forbids_scripts {
            true => Verdict::Denied,
            false => self.by_require.max(self.by_order),
        }
    }
}

fn requirement(line: &Line, dir: &str) -> Verdict {
    let word = |index| line.argument(index).to_ascii_lowercase();
    match (word(0).as_str(), word(1).as_str()) {
        ("all", "granted") => Verdict::Granted,
        ("all", "denied") => Verdict::Denied,
        _ => Verdict::unsupported(dir, line),
    }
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
