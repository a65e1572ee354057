//! Compares a repository's refs with those of the previous poll, and decides which of them need a run.
//!
//! The cursor maps full ref names to commits. It also has one entry, without a commit, for each kind of ref that it
//! covers. The refs of a kind that was not covered are only recorded. Otherwise, the first poll would deploy every old
//! tag.

use std::collections::BTreeMap;

use optimus_core::state::POLLED_REFS_MAX;

pub(super) const BRANCHES: &str = "refs/heads/";
pub(super) const TAGS: &str = "refs/tags/";
pub(super) const PULL_REQUESTS: &str = "refs/pull/";
/// Maximum number of runs that one poll starts. Later polls start the rest.
const STARTS_MAX: usize = 20;

/// Commits by full ref name.
pub(super) type Heads = BTreeMap<String, String>;

/// The outcome of a comparison.
#[derive(Debug, Default)]
pub(super) struct PollPlan {
    /// The new cursor. Each ref in `starts` still has its old entry, to be replaced once its run has started.
    pub cursor: Heads,
    /// The refs that need a run, with their commits.
    pub starts: Vec<(String, String)>,
    /// The kinds of ref that are not polled, because the cursor cannot hold them.
    pub omitted: Vec<&'static str>,
}

/// Compares `current` with the cursor. `kinds` are the prefixes of the refs that were listed, most important first.
pub(super) fn plan(
    previous: &Heads,
    current: &Heads,
    kinds: &[&'static str],
    default_branch: &str,
) -> PollPlan {
    let mut plan = PollPlan::default();
    let default_ref = format!("{BRANCHES}{default_branch}");
    // The default branch is always polled. It also runs after the first poll, which may follow a push.
    if let Some(commit) = current.get(&default_ref) {
        plan.compare(previous, &default_ref, commit);
    }
    let mut free = POLLED_REFS_MAX - 1;
    for kind in kinds {
        let refs: Vec<_> = current
            .iter()
            .filter(|(name, _)| name.starts_with(kind) && **name != default_ref)
            .collect();
        // A kind is covered entirely or not at all. With a partial list, old refs would later seem new.
        let Some(left) = free.checked_sub(refs.len() + 1) else {
            plan.omitted.push(kind);
            continue;
        };
        free = left;
        plan.cursor.insert((*kind).to_owned(), String::new());
        let baseline = if previous.contains_key(*kind) {
            previous
        } else {
            current
        };
        for (name, commit) in refs {
            plan.compare(baseline, name, commit);
        }
    }
    plan
}

impl PollPlan {
    fn compare(&mut self, previous: &Heads, name: &str, commit: &str) {
        let known = previous.get(name);
        self.cursor
            .extend(known.map(|known| (name.to_owned(), known.clone())));
        if known.is_none_or(|known| known != commit) && self.starts.len() < STARTS_MAX {
            self.starts.push((name.to_owned(), commit.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heads(refs: &[(&str, &str)]) -> Heads {
        refs.iter()
            .map(|(name, commit)| (format!("refs/{name}"), (*commit).to_owned()))
            .collect()
    }

    fn tags(count: usize) -> Heads {
        (0..count)
            .map(|n| (format!("{TAGS}v{n}"), "a".to_owned()))
            .collect()
    }

    /// Polls once, as if every run started, and returns the refs of the runs.
    fn poll(cursor: &mut Heads, current: &Heads) -> Vec<String> {
        let PollPlan {
            cursor: next,
            starts,
            ..
        } = plan(cursor, current, &[BRANCHES, PULL_REQUESTS, TAGS], "main");
        *cursor = next;
        cursor.extend(starts.clone());
        assert!(cursor.len() <= POLLED_REFS_MAX);
        starts.into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn first_poll_runs_only_the_default_branch_and_later_polls_run_changes() {
        let mut cursor = Heads::new();
        let first = heads(&[
            ("heads/main", "a"),
            ("heads/dev", "a"),
            ("tags/v1", "a"),
            ("pull/1", "a"),
        ]);
        assert_eq!(poll(&mut cursor, &first), ["refs/heads/main"]);
        let before = cursor.clone();
        assert!(poll(&mut cursor, &first).is_empty() && cursor == before);
        let second = heads(&[
            ("heads/main", "b"),
            ("heads/fix", "c"),
            ("tags/v1", "a"),
            ("tags/v2", "b"),
            ("pull/1", "d"),
        ]);
        assert_eq!(
            poll(&mut cursor, &second),
            [
                "refs/heads/main",
                "refs/heads/fix",
                "refs/pull/1",
                "refs/tags/v2"
            ]
        );
        assert!(!cursor.contains_key("refs/heads/dev"));
    }

    #[test]
    fn burst_of_changes_is_spread_over_polls() {
        let mut cursor = Heads::new();
        poll(&mut cursor, &Heads::new());
        let current = tags(STARTS_MAX + 3);
        assert_eq!(
            [(); 3].map(|()| poll(&mut cursor, &current).len()),
            [STARTS_MAX, 3, 0]
        );
    }

    #[test]
    fn too_many_tags_are_omitted_and_never_seem_new() {
        let mut cursor = Heads::new();
        poll(&mut cursor, &tags(5));
        let mut many = tags(POLLED_REFS_MAX);
        many.extend(heads(&[("heads/main", "a")]));
        assert_eq!(
            plan(&cursor, &many, &[BRANCHES, TAGS], "main").omitted,
            [TAGS]
        );
        assert_eq!(poll(&mut cursor, &many), ["refs/heads/main"]);
        assert!(poll(&mut cursor, &tags(100)).is_empty());
        assert_eq!(poll(&mut cursor, &tags(101)), ["refs/tags/v100"]);
    }
}
