import type { Repository } from "../../api/types";
import { useGet } from "../../ui/query";
import { projectPath } from "./runs";

const PATHS = { github: ["commit", "pull"], gitea: ["commit", "pulls"], gitlab: ["-/commit", "-/merge_requests"], git: undefined };

/** Converts a clone URL. An SSH port says nothing about the port of the host's pages. */
const pageOf = (url: string) => (/^https?:\/\//.test(url) ? url : url.replace(/^ssh:\/\/(?:[^@/]+@)?([^:/]+)(?::\d+)?\/|^[^@/]+@([^:/]+):/, "https://$1$2/")).replace(/(\.git)?\/*$/, "");

/** Links to a commit and a pull request at the git host. */
export function HostLink({ project, sha, pullRequest }: { project: string; sha?: string; pullRequest?: number }) {
  const repository = useGet<Repository>(`${projectPath(project)}/repository`).data;
  if (!repository) return null;
  const [page, paths] = [pageOf(repository.url), PATHS[repository.host]];
  if (!paths || !page.startsWith("http")) return <span className="wrap-anywhere">{repository.url}</span>;
  const link = (path: string, label: string) => (
    <a href={`${page}/${path}`} target="_blank" rel="noreferrer" className="link py-0.5">
      {label}
    </a>
  );
  return (
    <span className="inline-flex flex-wrap gap-x-3">
      {sha && link(`${paths[0]}/${sha}`, `Commit ${sha.slice(0, 7)}`)}
      {pullRequest !== undefined && link(`${paths[1]}/${pullRequest}`, `Pull request #${pullRequest}`)}
    </span>
  );
}
