//! The rule for a program that uses an API that its version of Node.js no longer has.

use optimus_common::model::diagnosis::Cause;
use optimus_common::model::diagnosis::Confidence::High;

use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::proof::Proof;

/// Node.js prints the failing line of code this many lines before the error, at most.
const SOURCE_LINES: usize = 4;

/// The last long-term release that has some APIs, the text around their names in the output, and the names.
#[rustfmt::skip]
const REMOVED: &[(u64, &[&str], &str)] = &[
    (20, &["{} is not a function", "{}) is not a function"], ".createCipher .createDecipher"),
    (20, &["Unexpected identifier '{}'"], "assert"),
    (22, &["util{} is not a function", "util_1{}) is not a function"],
        ".isBoolean .isBuffer .isDate .isError .isFunction .isNull .isNullOrUndefined .isNumber .isObject .isPrimitive \
        .isRegExp .isString .isSymbol .isUndefined .log"),
    (22, &["No such module: {}"], "http_parser"),
    (22, &["{} is not a function"], ".createSecurePair"),
    (24, &["{}.", "{} is not a"], "SlowBuffer"),
    (24, &["Cannot find module '{}'"], "_stream_duplex _stream_passthrough _stream_readable _stream_transform _stream_writable"),
    (24, &["The property '{}' is no longer supported"], "options.recursive"),
];

/// Returns the removed API that a line names, and the last long-term release that has it.
fn named_in(line: &str) -> Option<(&'static str, u64)> {
    REMOVED.iter().find_map(|(major, forms, names)| {
        let is_named = |name: &&str| {
            let mut forms = forms.iter();
            forms.any(|form| line.contains(&form.replace("{}", name)))
        };
        let name = names.split_whitespace().find(is_named)?;
        Some((name.trim_start_matches('.'), *major))
    })
}

pub(super) fn removed_api(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let error = (case.fatal_error(replica)).or_else(|| super::logged::looping(case, replica))?;
    let mut lines: Vec<&str> = replica.lines().collect();
    lines.reverse();
    let around = lines.get(error.index.saturating_sub(SOURCE_LINES)..=error.index)?;
    let (name, major) = around.iter().rev().find_map(|line| named_in(line))?;
    let built_with = (replica.spec.build.iter())
        .filter_map(|plan| plan.provenance.as_ref()?.tools.get("node"))
        .find_map(|version| version.split('.').next()?.parse::<u64>().ok());
    if built_with.is_some_and(|used| used <= major) {
        return None;
    }
    let fix = match replica.spec.container() {
        Some(_) => format!("base the image on `node:{major}`"),
        None => format!("use Node.js {major}: run `echo {major} > .nvmrc`, and deploy again"),
    };
    let summary = format!("the program uses `{name}`, which Node.js removed after version {major}");
    let proof = Proof::new(Cause::MissingDependency, High, summary, fix);
    Some(proof.subcause("incompatible_version").error(&error.message))
}
