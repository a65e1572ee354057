import { Link } from "@tanstack/react-router";
import type { Workload } from "../../api/types";
import { count } from "../../lib/format";
import { StatusBadge, StatusDot } from "../../ui/badge";
import { Icon } from "../../ui/icons";
import { Loaded } from "../../ui/query";
import { Time } from "../../ui/time";
import { problemTone } from "../problems/problems";
import { useProblems } from "../problems/use-problems";
import { workloadHealth } from "../workloads/health";
import { EnvironmentTag, workloadLink } from "../workloads/links";
import { withoutScheme } from "../workloads/network";
import { byEnvironment, projectLink, useProjectWorkloads, workloadIcon } from "./projects";

const MAX_LOADED = 100;
const MAX_ROWS = 4;

/** Counts the problems in all environments of a project, except its previews. A project in which nothing is deployed is not called healthy. */
export function ProjectHealth({ project, isEmpty }: { project: string; isEmpty: boolean }) {
  const { query, isCurrent } = useProblems();
  const problems = query.data?.problems.filter((problem) => problem.project === project && !problem.preview) ?? [];
  const [worst] = problems;
  if (worst) return <StatusBadge status={worst.code} tone={problemTone(worst)} label={count(problems.length, "problem", "problems")} />;
  if (isEmpty) return null;
  return isCurrent && query.data?.problems_more === 0 ? <StatusBadge status="ready" label="No problems" /> : <StatusBadge status="unknown" tone="idle" />;
}

function WorkloadRow({ workload }: { workload: Workload }) {
  const { label, tone } = workloadHealth(workload, useProblems().reportOf(workload));
  return (
    <li className="flex items-center gap-2">
      <Icon name={workloadIcon(workload)} className="size-3.5 text-soft" />
      <Link {...workloadLink(workload)} className="name-link relative mr-auto min-w-6 truncate py-1">
        {workload.workload}
      </Link>
      <span className="text-xs whitespace-nowrap text-soft">{label}</span>
      <StatusDot tone={tone} />
    </li>
  );
}

/** Summarizes a project's main environment. The whole card links to the project. */
export function ProjectCard({ project }: { project: string }) {
  const query = useProjectWorkloads(project, MAX_LOADED);
  const [environment, workloads = []] = [...byEnvironment(query.data?.items ?? [])][0] ?? [];
  const [url] = workloads.flatMap(({ urls }) => urls?.[0] ?? []).sort((a, b) => a.length - b.length);
  const updated = workloads.map(({ updated_at }) => updated_at).sort().at(-1);
  return (
    <li className="relative flex min-w-0 flex-col gap-2 rounded-lg border border-line bg-card p-4 text-sm shadow-card hover:border-line-strong">
      <div className="flex items-center justify-between gap-3">
        <h2 className="min-w-0 text-lg font-semibold">
          <Link {...projectLink(project)} className="block truncate after:absolute after:inset-0 hover:underline">
            {project}
          </Link>
        </h2>
        <ProjectHealth project={project} isEmpty={!environment} />
      </div>
      {url && (
        <a href={url} target="_blank" rel="noreferrer" className="relative -mt-2 max-w-full self-start truncate py-1 text-accent hover:underline">
          {withoutScheme(url)}
        </a>
      )}
      <Loaded of={query} lines={3}>
        {() => (
          <ul aria-label={`Workloads of ${project}`}>
            {workloads.slice(0, MAX_ROWS).map((workload) => (
              <WorkloadRow key={workload.workload} workload={workload} />
            ))}
            {workloads.length === 0 && <li className="text-soft">Nothing is deployed.</li>}
          </ul>
        )}
      </Loaded>
      {environment && updated && (
        <p className="mt-auto flex flex-wrap items-center gap-2 border-t border-line pt-3 text-xs text-soft">
          <EnvironmentTag name={environment} />
          {!query.data?.next_page_token && count(workloads.length, "workload", "workloads")}
          <span className="ml-auto">
            Updated <Time at={updated} />
          </span>
        </p>
      )}
    </li>
  );
}
