//! Tests of the public API, in one binary to save link time.
#![allow(clippy::unwrap_used)]

mod crashes;
mod entries;
mod exceptions;
mod fields;
mod filter;
mod level;
mod properties;
mod routes;

use optimus_log_text::exceptions::{Exception, Extractor, may_start};

/// Extracts the exceptions, tagged with their line index. Also checks that skipping lines while idle changes nothing.
fn extract(output: &str) -> Vec<Exception<usize>> {
    let [all, skipping] = [false, true].map(|skip| {
        let mut extractor = Extractor::default();
        let mut found = Vec::new();
        for (index, line) in output.lines().enumerate() {
            if !(skip && extractor.is_idle() && !may_start(line)) {
                found.extend(extractor.push(line, || index));
            }
        }
        found.extend(extractor.finish());
        assert!(extractor.is_idle());
        found
    });
    assert_eq!(all, skipping);
    all
}
