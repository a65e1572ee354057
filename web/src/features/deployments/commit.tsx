import type { CommitInfo } from "../../api/types";

export const shortSha = ({ sha }: CommitInfo) => sha.slice(0, 7);

/** Returns the short hash, and says so if the deployed files differ from the commit. */
export const commitLabel = (commit: CommitInfo) => `${shortSha(commit)}${commit.working_tree === "modified" ? " (modified)" : ""}`;

/** Shows a commit's hash, message and author. `<bdi>` keeps the repository's text from reordering its surroundings. */
export function Commit({ commit }: { commit: CommitInfo }) {
  return (
    <span className="wrap-anywhere">
      <code title={commit.sha} className="text-xs text-soft">
        {commitLabel(commit)}
      </code>{" "}
      <bdi>{commit.message}</bdi>
      {commit.author && (
        <span className="text-soft">
          {" by "}
          <bdi>{commit.author}</bdi>
        </span>
      )}
    </span>
  );
}
