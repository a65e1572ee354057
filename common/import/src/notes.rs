//! The notes of an import: how serious each is, and which of them to show first.

use optimus_common::text::counted;

use crate::model::{ImportWarning, Imported, Severity};

/// Maximum number of differences that [`Imported::notes`] lists one by one.
const DIFFERENCES_SHOWN: usize = 12;
/// Maximum number of locations that one note names.
const LOCATIONS_SHOWN: usize = 4;

/// The warnings of an import, arranged for reading.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notes {
    /// The warnings to show, most serious first. Those with the same explanation are merged.
    pub shown: Vec<ImportWarning>,
    /// One line that stands for all other warnings, such as `14 more notes about minor differences`.
    pub folded: Option<String>,
}

impl Imported {
    /// Records a dropped or changed setting, unless the same warning exists.
    pub(crate) fn note(
        &mut self,
        severity: Severity,
        what: impl Into<String>,
        why: impl Into<String>,
    ) {
        let warning = ImportWarning {
            what: what.into(),
            why: why.into(),
            severity,
        };
        if !self.lost.contains(&warning) {
            self.lost.push(warning);
        }
    }

    pub(crate) fn warn(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.note(Severity::Differs, what, why);
    }

    /// Returns everything that would break and the first differences. The complete list is [`Imported::lost`].
    pub fn notes(&self) -> Notes {
        let mut groups: Vec<Vec<&ImportWarning>> = Vec::new();
        for warning in &self.lost {
            let is_same = |other: &ImportWarning| {
                other.why == warning.why && other.severity == warning.severity
            };
            match groups.iter_mut().find(|group| is_same(group[0])) {
                Some(group) => group.push(warning),
                None => groups.push(vec![warning]),
            }
        }
        groups.sort_by_key(|group| group[0].severity);
        let count = |severity| {
            groups
                .iter()
                .filter(|group| group[0].severity == severity)
                .count()
        };
        let differences = count(Severity::Differs);
        let (shown, rest) =
            groups.split_at(count(Severity::Breaks) + differences.min(DIFFERENCES_SHOWN));
        let merge = |group: &Vec<&ImportWarning>| {
            let mut locations: Vec<String> = group
                .iter()
                .take(LOCATIONS_SHOWN)
                .map(|warning| warning.what.clone())
                .collect();
            if group.len() > LOCATIONS_SHOWN {
                locations.push(format!("and {} more", group.len() - LOCATIONS_SHOWN));
            }
            ImportWarning {
                what: locations.join(", "),
                ..group[0].clone()
            }
        };
        let hidden: usize = rest.iter().map(Vec::len).sum();
        let kind = if differences > DIFFERENCES_SHOWN {
            "other"
        } else {
            "minor"
        };
        Notes {
            shown: shown.iter().map(merge).collect(),
            folded: (hidden > 0)
                .then(|| format!("{} about {kind} differences", counted(hidden, "note"))),
        }
    }
}
