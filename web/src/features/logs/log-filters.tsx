import type { Allocation, Page, Workload } from "../../api/types";
import { is } from "../../lib/filter";
import { Button } from "../../ui/button";
import { Select } from "../../ui/form";
import { useGet } from "../../ui/query";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";
import { type Rollout, releaseRole } from "../replicas/replicas";
import type { LogParameters } from "./log-query";
import { type LogScope, useLogParameters } from "./log-scope";

export type LogView = "lines" | "errors" | "requests";
type Options = [value: string, label: string][];

/** Older releases can still be selected in the URL. */
const MAX_RELEASES = 50;
const LEVELS: Options = [["debug", "Debug and above"], ["info", "Info and above"], ["warn", "Warnings and errors"], ["error", "Errors"], ["fatal", "Fatal errors"], ["stderr", "stderr only"]];
const SOURCES: Options = [["access", "Requests"], ["all", "Output and requests"]];
const NO_FILTERS: LogParameters = { workload: undefined, q: undefined, level: undefined, only: undefined, release: undefined, replica: undefined, source: undefined };

/** Returns the names and numbers that the filters offer. */
export function useFilterOptions({ project, environment, workload: fixed }: LogScope, selected?: string) {
  const common = { project, environment, page_size: 200 };
  const workloads = useGet<Page<Workload>>("/v1/workloads", { ...common, filter: is("workload", fixed) || NOT_PIPELINE_JOB, fields: "workload,release" }).data?.items ?? [];
  // Replicas that have ended are listed too, because their logs outlive them.
  const allocations = useGet<Page<Allocation>>("/v1/allocations", { ...common, all: true, filter: is("workload", selected), fields: "workload,name,release" }).data?.items ?? [];
  const names = new Set(workloads.map(({ workload }) => workload));
  const newest = Math.max(0, ...[...workloads, ...allocations].filter(({ workload }) => !selected || workload === selected).map(({ release }) => release));
  return {
    workloads: [...names].sort(),
    replicas: [...new Set(allocations.filter(({ workload }) => selected || names.has(workload)).map(({ name }) => name))].sort(),
    releases: Array.from({ length: Math.min(newest, MAX_RELEASES) }, (_, index) => newest - index),
  };
}

function Filter({ label, all, value, options, onChange }: { label: string; all: string; value?: string; options: Options; onChange: (value?: string) => void }) {
  return (
    <Select aria-label={label} value={value ?? ""} onChange={(event) => onChange(event.target.value || undefined)} className="max-w-48">
      <option value="">{all}</option>
      {value && !options.some(([option]) => option === value) && <option>{value}</option>}
      {options.map(([option, text]) => (
        <option key={option} value={option}>
          {text}
        </option>
      ))}
    </Select>
  );
}

/** The filters that apply to a view, without those that the page's scope fixes. */
export function LogFilters({ scope, view, options, rollout }: { scope: LogScope; view: LogView; options: ReturnType<typeof useFilterOptions>; rollout?: Rollout }) {
  const [parameters, change] = useLogParameters();
  const named = (names: string[]): Options => names.map((name) => [name, name]);
  const releases: Options = options.releases.map((number) => [String(number), [`Release ${number}`, releaseRole(number, rollout)].filter(Boolean).join(" · ")]);
  // A replica's page keeps the replica in the same parameter.
  const cleared = Object.fromEntries(Object.entries(NO_FILTERS).filter(([name]) => name !== "replica" || !scope.replica));
  const isFiltered = Object.entries(parameters).some(([name, value]) => value && name in cleared);
  return (
    <>
      {!scope.workload && <Filter label="Service" all="All services" value={parameters.workload} options={named(options.workloads)} onChange={(workload) => change({ workload, replica: undefined, release: undefined, compare: undefined })} />}
      {view === "lines" && !scope.replica && <Filter label="Source" all="Output" value={parameters.source} options={SOURCES} onChange={(source) => change({ source })} />}
      {view === "lines" && <Filter label="Level" all="All levels" value={parameters.only ?? parameters.level} options={LEVELS} onChange={(value) => change(value === "stderr" ? { only: value, level: undefined } : { only: undefined, level: value })} />}
      {!scope.replica && <Filter label="Release" all="All releases" value={parameters.release} options={releases} onChange={(release) => change({ release, compare: undefined })} />}
      {view === "lines" && !scope.replica && <Filter label="Replica" all="All replicas" value={parameters.replica} options={named(options.replicas)} onChange={(replica) => change({ replica })} />}
      {isFiltered && (
        <Button variant="ghost" onClick={() => change(cleared)}>
          Clear filters
        </Button>
      )}
    </>
  );
}
