//! Summarises the progress of a rolling upgrade.

/// Names listed for each role before the rest is only counted.
const MAX_NAMES: usize = 5;

/// Returns a sentence on the servers and nodes that are behind the newest version in the cluster, or `None` if there are none.
///
/// Both lists hold (name, version) pairs. Members that have not reported a version are left out.
pub fn remaining(servers: &[(String, String)], nodes: &[(String, String)]) -> Option<String> {
    let newest = servers
        .iter()
        .chain(nodes)
        .map(|(_, version)| version)
        .max_by_key(|version| order(version))?;
    let left = match (
        behind("server", servers, newest),
        behind("node", nodes, newest),
    ) {
        (Some(servers), Some(nodes)) => format!("{servers}, then {nodes}"),
        (servers, nodes) => servers.or(nodes)?,
    };
    Some(format!("Left to upgrade to {newest}: {left}."))
}

/// Parses `1.2.3` or `1.2.3-rc.1+build` into a sort key. A pre-release sorts before its release, and text that is not a version is `None`.
pub fn order(version: &str) -> Option<impl Ord + use<>> {
    let version = version.split('+').next()?;
    let (release, pre_release) = version.split_once('-').unwrap_or((version, ""));
    let numbers = release
        .split('.')
        .map(|part| part.parse().ok())
        .collect::<Option<Vec<u64>>>()?;
    let identifiers: Vec<Result<u64, String>> = pre_release
        .split('.')
        .map(|part| part.parse().map_err(|_| part.to_owned()))
        .collect();
    Some((numbers, pre_release.is_empty(), identifiers))
}

fn behind(role: &str, members: &[(String, String)], newest: &str) -> Option<String> {
    let older = |version: &str| order(version).is_some() && order(version) < order(newest);
    let names: Vec<&str> = members
        .iter()
        .filter(|(_, version)| older(version))
        .map(|(name, _)| name.as_str())
        .collect();
    match names.len() {
        0 => None,
        1 => Some(format!("{role} {}", names[0])),
        2..=MAX_NAMES => Some(format!("{role}s {}", names.join(", "))),
        count => Some(format!(
            "{role}s {} and {} more",
            names[..MAX_NAMES].join(", "),
            count - MAX_NAMES
        )),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn members(list: &[(&str, &str)]) -> Vec<(String, String)> {
        list.iter()
            .map(|(name, version)| ((*name).to_owned(), (*version).to_owned()))
            .collect()
    }

    #[test]
    fn nothing_remains_when_all_known_versions_are_equal() {
        assert_eq!(remaining(&[], &[]), None);
        assert_eq!(
            remaining(
                &members(&[("s1", "0.2.0"), ("s2", "")]),
                &members(&[("n1", "0.2.0+build.5"), ("n2", "-")])
            ),
            None
        );
    }

    #[test]
    fn servers_are_listed_before_nodes() {
        let servers = members(&[("s1", "0.10.0"), ("s2", "0.9.0")]);
        let nodes = members(&[("n1", "0.9.0"), ("n2", "0.10.0-rc.1"), ("n3", "0.10.0")]);
        assert_eq!(
            remaining(&servers, &nodes).unwrap(),
            "Left to upgrade to 0.10.0: server s2, then nodes n1, n2."
        );
    }

    #[test]
    fn a_node_that_was_upgraded_first_sets_the_target() {
        let left = remaining(
            &members(&[("s1", "0.2.0-rc.9")]),
            &members(&[("n1", "0.2.0-rc.10")]),
        );
        assert_eq!(left.unwrap(), "Left to upgrade to 0.2.0-rc.10: server s1.");
    }

    #[test]
    fn long_lists_are_truncated() {
        let nodes: Vec<_> = (1..=8)
            .map(|index| (format!("n{index}"), "0.1.0".to_owned()))
            .collect();
        let left = remaining(&members(&[("s1", "0.2.0")]), &nodes);
        assert_eq!(
            left.unwrap(),
            "Left to upgrade to 0.2.0: nodes n1, n2, n3, n4, n5 and 3 more."
        );
    }
}
