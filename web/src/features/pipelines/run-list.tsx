import { Link, useSearch } from "@tanstack/react-router";
import type { ReactNode } from "react";
import type { PipelineRun } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { all, among, any, is } from "../../lib/filter";
import { StatusDot } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { shortSha } from "../deployments/commit";
import { Elapsed, RunBadge } from "./parts";
import { runActions } from "./run-actions";
import { refLabel, runLink, runName, runSummary, statusTone } from "./runs";

const STATES = [
  { value: "all", label: "All" },
  { value: "running", label: "In progress" },
  { value: "succeeded", label: "Succeeded" },
  { value: "failed", label: "Failed" },
] as const;

const FILTERS = { all: undefined, running: any(is("status", "queued"), is("status", "running"), is("status", "waiting")), succeeded: is("status", "succeeded"), failed: is("status", "failed") };
const SEARCHED_FIELDS = ["commit.message", "commit.author", "commit.sha", "ref.name"];

function StageDots({ run: { stages } }: { run: PipelineRun }) {
  const label = stages.map(({ name, status }) => `${name}: ${status}`).join(", ") || "No stages";
  return (
    <span role="img" aria-label={label} title={label} className="flex items-center gap-1">
      {stages.map(({ name, status }) => (
        <StatusDot key={name} tone={statusTone(status)} />
      ))}
    </span>
  );
}

const COLUMNS: Column<PipelineRun>[] = [
  {
    header: "Run",
    cell: (run) => (
      <>
        <Link {...runLink(run)} className="name-link">
          {runName(run)} <bdi className="ml-1 font-normal max-md:ml-0 max-md:line-clamp-2">{runSummary(run)}</bdi>
        </Link>
        <div className="mt-1 flex items-center gap-2 text-xs text-soft md:hidden">
          <RunBadge run={run} />
          <Time at={run.created_at} />
        </div>
      </>
    ),
  },
  { header: "Status", showFrom: "md", width: "10.5rem", cell: (run) => <RunBadge run={run} /> },
  { header: "Stages", showFrom: "xl", width: "8rem", cell: (run) => <StageDots run={run} /> },
  { header: "Ref", showFrom: "md", width: "9rem", cell: (run) => <bdi>{refLabel(run)}</bdi> },
  { header: "Commit", showFrom: "xl", width: "5.5rem", cell: ({ commit }) => commit && <code className="text-xs text-soft">{shortSha(commit)}</code> },
  { header: "Author", showFrom: "2xl", width: "9rem", cell: ({ commit }) => <bdi>{commit?.author}</bdi> },
  { header: "Duration", showFrom: "xl", align: "right", width: "6.5rem", cell: (run) => <Elapsed start={run.created_at} end={run.ended_at} /> },
  { header: "Started", showFrom: "md", align: "right", width: "6.5rem", cell: (run) => <Time at={run.created_at} /> },
];

/** Lists runs, newest first. `empty` is shown if there are none and no filter is set. */
export function RunList({ empty }: { empty: ReactNode }) {
  const search = useSearch({ from: "/shell/pipelines" });
  const setSearch = useSetSearch();
  const { project } = useScope();
  const state = selectedOption(STATES, search.state);
  const filter = all(FILTERS[state], among(SEARCHED_FIELDS, search.find));
  const clear = <Button onClick={() => setSearch({ state: undefined, find: undefined })}>Clear filters</Button>;
  return (
    <>
      <Toolbar>
        <SearchInput label="Search by commit or branch" value={search.find} onChange={(find) => setSearch({ find })} />
        <SegmentedControl label="Status" options={STATES} value={state} onChange={(next) => setSearch({ state: next === "all" ? undefined : next })} />
      </Toolbar>
      <Card flush>
        <List<PipelineRun>
          label="Pipeline runs"
          path="/v1/pipeline-runs"
          // A run spans environments, so the selected environment is not a filter.
          query={{ project, filter }}
          rowKey={runName}
          columns={COLUMNS}
          rowMenu={{ name: (run) => `run ${runName(run)}`, actions: (run) => [{ label: "View run", icon: "pipelines", link: runLink(run) }, ...Object.values(runActions(run))] }}
          empty={filter ? <EmptyState icon="search" title="No matching runs" action={clear} /> : empty}
        />
      </Card>
    </>
  );
}
