//! Chooses among the releases of a tool.
//!
//! A *series* is the part of a version within which releases are interchangeable: `3.13` for Python, `24` for Node.js.

use std::cmp::Reverse;

use optimus_common::spec::build::toolchains::Requirement;

use super::probe::{VERSION_MAX, version_parts};

/// The series of each runtime that a project gets unless it requires another: the newest one that libraries and build
/// tools support widely. The newest releases often lack precompiled packages, and Gradle 8 does not run on Java 25.
const ESTABLISHED: [(&str, &[u64]); 6] = [
    ("dotnet", &[10]),
    ("java", &[21]),
    ("node", &[24]),
    ("php", &[8, 5]),
    ("python", &[3, 13]),
    ("ruby", &[3, 4]),
];
/// The highest Java version that is considered when the lowest long-term one in a range is searched.
const JAVA_MAX: u64 = 99;

/// A final release that a source lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    /// The source's name for it, such as `21.0.5+11.0.LTS`.
    pub name: String,
    /// The name without its build suffix.
    pub version: String,
}

impl Release {
    /// Returns `None` for a pre-release, a variant, or a name that is not safe as an argument and in a path.
    fn parse(name: &str) -> Option<Release> {
        let (version, build) = name.split_once(['+', '_']).unwrap_or((name, "0"));
        let is_final = version.split('.').all(|part| part.parse::<u32>().is_ok())
            && build.starts_with(|c: char| c.is_ascii_digit())
            && build.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
        (is_final && name.len() <= VERSION_MAX).then(|| Release {
            name: name.to_owned(),
            version: version.to_owned(),
        })
    }
}

/// Selects the release to download: the preferred version, else the newest of the wanted series. Otherwise long-term
/// releases come first, and among them the newest series below the wanted one, or else the oldest above it.
pub fn choose<'a>(
    listed: impl IntoIterator<Item = &'a str>,
    required: &Requirement,
) -> Option<Release> {
    let tool = required.tool.as_str();
    let wanted = wanted_series(required);
    let established = established_series(tool);
    let rank = |release: &Release| {
        let series = series_of(tool, &release.version);
        let is_too_new = established.is_some_and(|established| series.as_slice() > established);
        (
            required.preferred.as_ref() == Some(&release.version),
            wanted.as_ref() == Some(&series),
            is_long_term(tool, &series),
            Reverse(is_too_new.then_some(series)),
            version_parts(&release.version),
        )
    };
    listed
        .into_iter()
        .filter_map(|name| Release::parse(name.trim()))
        .filter(|release| required.accepts(&release.version))
        .max_by_key(rank)
}

/// Returns the series that the workload already uses, if the requirement still allows it.
pub fn kept_series(required: &Requirement) -> Option<Vec<u64>> {
    let kept = required.preferred.as_ref()?;
    let series = series_of(&required.tool, kept);
    let is_allowed = required.accepts(kept) || allows(required, &series);
    (!series.is_empty() && is_allowed).then_some(series)
}

/// Returns the series to download, or `None` if the requirement allows neither the kept nor the established one.
pub fn wanted_series(required: &Requirement) -> Option<Vec<u64>> {
    let tool = required.tool.as_str();
    // A Java project names the version that it was written for, and its build tool may not run on a later one.
    let has_java_minimum = tool == "java" && !required.accepts("1");
    kept_series(required).or_else(|| match has_java_minimum {
        true => (1..=JAVA_MAX)
            .map(|major| vec![major])
            .find(|series| is_long_term(tool, series) && allows(required, series)),
        false => established_series(tool)
            .filter(|series| allows(required, series))
            .map(<[u64]>::to_vec),
    })
}

/// Returns whether a first build takes a version that the host has, although the [`wanted_series`] is another.
///
/// A Node.js project with only a minimum version was written before the newest releases, which remove APIs that its
/// dependencies use. A project that names no version was not written for a short-term release either.
pub fn is_host_version_suitable(required: &Requirement, version: &str) -> bool {
    let tool = required.tool.as_str();
    if tool != "node" || !required.accepts("999") {
        return true;
    }
    let series = series_of(tool, version);
    let is_newer = established_series(tool).is_some_and(|known| series.as_slice() > known);
    is_long_term(tool, &series) && (!is_newer || required.accepts("1"))
}

/// Returns the series of a version. It is empty for a tool whose versions are not kept apart.
pub fn series_of(tool: &str, version: &str) -> Vec<u64> {
    let mut parts = version_parts(version);
    parts.truncate(established_series(tool).map_or(0, <[u64]>::len));
    parts
}

fn established_series(tool: &str) -> Option<&'static [u64]> {
    let (_, series) = ESTABLISHED.iter().find(|(name, _)| *name == tool)?;
    Some(series)
}

/// Returns whether the requirement accepts the first or the last releases of a series.
fn allows(required: &Requirement, series: &[u64]) -> bool {
    let prefix: String = series.iter().map(|part| format!("{part}.")).collect();
    ["0", "999"]
        .iter()
        .any(|last| required.accepts(&format!("{prefix}{last}")))
}

fn is_long_term(tool: &str, series: &[u64]) -> bool {
    match (tool, series) {
        ("node" | "dotnet", [major]) => major % 2 == 0,
        ("java", [major]) => matches!(major, 8 | 11) || (*major >= 17 && major % 4 == 1),
        _ => true,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn chosen(listed: &str, tool: &str, range: &str, kept: Option<&str>) -> Option<String> {
        let required = Requirement {
            tool: tool.into(),
            rules: vec![format!("toolchain.{tool} {range}").parse().unwrap()],
            preferred: kept.map(str::to_owned),
        };
        choose(listed.split(' '), &required).map(|release| release.name)
    }

    #[test]
    fn open_range_gets_the_established_series() {
        let listed =
            "20.9.0 20.10.0 22.1.0 23.0.0 24.3.0 24.16.0 25.8.2 26.10.0 28.1.0 30.0.0-rc.1 ../31";
        for (range, expected) in [
            ("exists", Some("24.16.0")),
            ("version >= 18", Some("24.16.0")),
            ("version < 24", Some("22.1.0")),
            ("version < 22", Some("20.10.0")),
            ("version >= 25", Some("26.10.0")),
            ("version >= 23, < 24", Some("23.0.0")),
            ("version >= 29", None),
        ] {
            assert_eq!(
                chosen(listed, "node", range, None).as_deref(),
                expected,
                "{range}"
            );
        }
        let listed = "3.12.9 3.13.2 3.13.16 3.14.0t 3.14.8 3.15.1";
        assert_eq!(chosen(listed, "python", "exists", None).unwrap(), "3.13.16");
        assert_eq!(
            chosen(listed, "python", "version >= 3.14", None).unwrap(),
            "3.14.8"
        );
        let listed = "7.1.1_47 7.1.2_3 7.1.2_12 7.2.0rc1";
        assert_eq!(
            chosen(listed, "imagemagick", "exists", None).unwrap(),
            "7.1.2_12"
        );
    }

    #[test]
    fn open_range_does_not_take_the_hosts_newest_node() {
        for (range, version, expected) in [
            ("version >= 12", "26.15.1", false),
            ("version >= 12", "23.1.0", false),
            ("version >= 12", "22.1.0", true),
            ("version < 27", "26.15.1", true),
            ("exists", "26.15.1", true),
            ("exists", "25.2.0", false),
        ] {
            let required = Requirement {
                tool: "node".into(),
                rules: vec![format!("toolchain.node {range}").parse().unwrap()],
                preferred: None,
            };
            let is_suitable = is_host_version_suitable(&required, version);
            assert_eq!(is_suitable, expected, "{range}, {version}");
        }
    }

    #[test]
    fn service_keeps_its_series_while_its_range_allows_it() {
        let listed = "3.11.2 3.11.17 3.13.16 3.15.1";
        let kept = |range, version| chosen(listed, "python", range, Some(version)).unwrap();
        assert_eq!(kept("exists", "3.11.2"), "3.11.2");
        assert_eq!(kept("exists", "3.11.7"), "3.11.17");
        assert_eq!(kept("exists", "3.15.0"), "3.15.1");
        assert_eq!(kept("version >= 3.12", "3.11.2"), "3.13.16");
    }

    #[test]
    fn java_gets_the_named_version_or_the_next_long_term_one() {
        let listed = "zulu-17.54.21 11.0.25+9 17.0.9+9 17.0.13+11 20.0.2+9 21.0.5+11.0.LTS 25.0.2+10.0.LTS 27.0.0+35";
        for (range, expected) in [
            ("version >= 17", "17.0.13+11"),
            ("version >= 18", "21.0.5+11.0.LTS"),
            ("version >= 22", "25.0.2+10.0.LTS"),
            ("version >= 20, < 21", "20.0.2+9"),
            ("exists", "21.0.5+11.0.LTS"),
        ] {
            assert_eq!(
                chosen(listed, "java", range, None).unwrap(),
                expected,
                "{range}"
            );
        }
    }
}
