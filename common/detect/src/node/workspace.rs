//! Finds the packages of an npm, pnpm, Yarn or Bun workspace, and the one to start.

use serde_json::Value;

use super::package::Package;
use super::start::start_script;
use crate::DetectError;
use crate::tree::SourceTree;

/// Maximum number of workspace packages examined.
const MEMBERS_MAX: usize = 100;

/// A workspace package and its directory.
pub(super) type Member = (String, Package);

/// Lists the packages that the workspace names, either directly or with a pattern such as `apps/*`.
pub(super) fn members(tree: &SourceTree<'_>, root: &Package) -> Vec<Member> {
    let listed = root
        .json
        .get("workspaces")
        .map(|all| all.get("packages").unwrap_or(all))
        .and_then(Value::as_array);
    let pnpm = tree.text("pnpm-workspace.yaml").unwrap_or_default();
    let pnpm = pnpm
        .lines()
        .filter_map(|line| line.trim().strip_prefix('-'))
        .map(|item| item.trim().trim_matches(['"', '\'']));
    let patterns = listed
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .chain(pnpm)
        .map(|pattern| pattern.trim_start_matches("./"));
    let dirs = patterns
        .filter(|pattern| !pattern.starts_with(['.', '/']) && !pattern.contains(".."))
        .flat_map(|pattern| match pattern.split_once("/*") {
            Some((parent, _)) => tree
                .dirs(parent)
                .into_iter()
                .map(|name| format!("{parent}/{name}"))
                .collect(),
            None => vec![pattern.trim_end_matches('/').to_owned()],
        });
    // The package manager reports a manifest that cannot be parsed.
    let read = |dir: String| {
        Package::read_file(tree, &format!("{dir}/package.json"))
            .ok()?
            .map(|package| (dir, package))
    };
    dirs.take(MEMBERS_MAX).filter_map(read).collect()
}

/// Chooses the only package that can be started, or the one in a directory named `web`.
pub(super) fn choose(members: &[Member]) -> Result<&Member, DetectError> {
    let can_start =
        |(_, package): &&Member| start_script(package).is_some() || package.depends("next");
    let startable: Vec<&Member> = members.iter().filter(can_start).collect();
    let web = startable
        .iter()
        .find(|(dir, _)| dir.rsplit('/').next() == Some("web"));
    match (startable.as_slice(), web) {
        ([one], _) | (_, Some(one)) => Ok(one),
        ([], None) => Err(DetectError::new(
            "this is a workspace, and none of its packages has a `start` script",
            "add \"start\" to the \"scripts\" of the root or of the package to run",
        )),
        ([(first, _), ..], None) => {
            let all: Vec<&str> = startable.iter().map(|(dir, _)| dir.as_str()).collect();
            Err(DetectError::new(
                format!(
                    "this is a workspace with several packages that can be started: {}",
                    all.join(", ")
                ),
                format!(
                    "choose one in the \"scripts\" at the root, such as \"start\": \"cd {first} && npm start\""
                ),
            ))
        }
    }
}
