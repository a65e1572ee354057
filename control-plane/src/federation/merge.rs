//! Merges the metric families of several replicas into one valid document.
//!
//! The text format allows each name one type and one group of lines. Families whose names or types conflict are written
//! without a type, which changes none of their series.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::exposition::{Family, FamilyKind};

use super::{Labels, Selector, write_sample};

/// Maximum size of the application metrics in one response.
const TEXT_MAX: usize = 32 << 20;
/// Estimated memory of a [`Merged`], without its text.
const FAMILY_OVERHEAD: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the matching application metrics exceed {} MiB; split the query, for example with match[]={{project=\"...\"}}", TEXT_MAX >> 20)]
pub struct ResponseTooLarge;

struct Merged {
    kind: FamilyKind,
    has_other_kinds: bool,
    help: String,
    lines: String,
}

#[derive(Default)]
pub(super) struct Merger {
    families: BTreeMap<String, Merged>,
    size: usize,
}

impl Merger {
    /// Adds the series of a replica that match a selector, with the replica's labels and the timestamp `at`.
    pub fn add(
        &mut self,
        source: &Labels<'_>,
        at: u64,
        families: &[Family],
        selectors: &[Selector],
    ) -> Result<(), ResponseTooLarge> {
        for Family {
            name,
            kind,
            help,
            samples,
        } in families
        {
            let mut lines = String::new();
            for sample in samples {
                let name = [name.as_str(), sample.suffix.as_str()].concat();
                let labels: Labels<'_> =
                    source.iter().copied().chain(sample.labels.iter()).collect();
                if selectors
                    .iter()
                    .any(|selector| selector.matches(&name, &labels))
                {
                    write_sample(&mut lines, &name, &labels, sample.value, Some(at));
                }
                if self.size + lines.len() > TEXT_MAX {
                    return Err(ResponseTooLarge);
                }
            }
            if lines.is_empty() {
                continue;
            }
            self.size += lines.len();
            let merged = self.families.entry(name.clone()).or_insert_with(|| {
                self.size += FAMILY_OVERHEAD + 2 * name.len() + help.len();
                Merged {
                    kind: *kind,
                    has_other_kinds: false,
                    help: help.clone(),
                    lines: String::new(),
                }
            });
            merged.has_other_kinds |= merged.kind != *kind;
            merged.lines.push_str(&lines);
        }
        Ok(())
    }

    pub fn write(self, out: &mut String) {
        let mut conflicts = BTreeSet::new();
        for (name, family) in &self.families {
            // A histogram `x` has a sample `x_count`, which may also be the name of another workload's counter.
            let kind = if family.has_other_kinds {
                FamilyKind::Histogram
            } else {
                family.kind
            };
            let samples = kind
                .suffixes()
                .iter()
                .map(|suffix| [name.as_str(), suffix.as_str()].concat());
            let taken: Vec<String> = samples
                .filter(|sample| self.families.contains_key(sample))
                .collect();
            if family.has_other_kinds || !taken.is_empty() {
                conflicts.extend(taken.into_iter().chain([name.clone()]));
            }
        }
        let mut untyped = String::new();
        for (
            name,
            Merged {
                kind, help, lines, ..
            },
        ) in self.families
        {
            if conflicts.contains(&name) {
                untyped.push_str(&lines);
                continue;
            }
            if !help.is_empty() {
                out.push_str(&format!(
                    "# HELP {name} {}\n",
                    help.replace('\\', "\\\\").replace('\n', "\\n")
                ));
            }
            out.push_str(&format!("# TYPE {name} {}\n", kind.as_str()));
            out.push_str(&lines);
        }
        let mut lines: Vec<&str> = untyped.split_inclusive('\n').collect();
        lines.sort_by_key(|line| line.split('{').next());
        out.extend(lines);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::exposition::Parser;

    use super::*;

    fn parse(text: &str) -> Vec<Family> {
        let mut parser = Parser::new(20_000);
        parser.feed(text.as_bytes()).unwrap();
        parser.finish().unwrap()
    }

    fn merge(replicas: &[&str], selector: &str) -> Vec<String> {
        let mut merger = Merger::default();
        let mut out = String::new();
        for (n, text) in replicas.iter().enumerate() {
            merger
                .add(
                    &vec![("replica", n.to_string().as_str())],
                    7,
                    &parse(text),
                    &[Selector::parse(selector).unwrap()],
                )
                .unwrap();
        }
        merger.write(&mut out);
        out.lines().map(str::to_owned).collect()
    }

    #[test]
    fn families_of_one_name_form_one_group() {
        let first = "# HELP a One\\nline \\\\\n# TYPE a counter\na{k=\"\\\"\"} 1\nb -Inf\nc 1";
        let expected = [
            r"# HELP a One\nline \\",
            "# TYPE a counter",
            r#"a{replica="0",k="\""} 1 7"#,
            r#"a{replica="1"} 1e300 7"#,
            "# TYPE b untyped",
            r#"b{replica="0"} -Inf 7"#,
            r#"b{replica="1"} +Inf 7"#,
        ];
        assert_eq!(
            merge(
                &[first, "b +Inf\n# HELP a Other\n# TYPE a counter\na 1e300"],
                r#"{__name__=~"a|b"}"#
            ),
            expected
        );
    }

    #[test]
    fn conflicting_families_lose_their_type_and_keep_their_series() {
        let summary = "# TYPE a gauge\na 1\n# TYPE x summary\nx_count 1\nx_sum 2";
        let expected = [
            r#"a{replica="0"} 1 7"#,
            r#"a{replica="1"} 2 7"#,
            r#"x_count{replica="0"} 1 7"#,
            r#"x_count{replica="1"} 3 7"#,
            r#"x_sum{replica="0"} 2 7"#,
        ];
        assert_eq!(
            merge(
                &[
                    summary,
                    "# TYPE a counter\na 2\n# TYPE x_count counter\nx_count 3"
                ],
                r#"{replica!=""}"#
            ),
            expected
        );
    }

    #[test]
    fn response_size_is_bounded() {
        let families = parse(&format!("{} 1", "a".repeat(16_000)));
        let mut merger = Merger::default();
        let selectors = [Selector::parse(r#"{replica="0"}"#).unwrap()];
        let added = (0..3000)
            .take_while(|_| {
                merger
                    .add(&vec![("replica", "0")], 7, &families, &selectors)
                    .is_ok()
            })
            .count();
        assert!(
            added < 3000 && merger.size <= TEXT_MAX,
            "{added} replicas in {} bytes",
            merger.size
        );
    }
}
