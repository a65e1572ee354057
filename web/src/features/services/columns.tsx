import type { Workload } from "../../api/types";
import { outOf } from "../../lib/format";
import { Tag } from "../../ui/badge";
import { Sparkline } from "../../ui/chart/sparkline";
import { UNITS } from "../../ui/chart/units";
import type { Column } from "../../ui/columns";
import { Time } from "../../ui/time";
import { HEALTH_FIELDS } from "../workloads/health";
import { HealthBadge } from "../workloads/health-badge";
import { NameCell, ScopeLabel, WorkloadLink } from "../workloads/links";
import { withoutScheme } from "../workloads/network";
import { ReplicaCount } from "../workloads/replica-count";

/** The fields that the columns use. A whole spec is too large for a long list. */
export const FIELDS = `${HEALTH_FIELDS},replicas_running,release,restarts,updated_at,spec.resources,spec.database.engine,usage,urls`;

/** Shows the total usage of a workload's replicas, with a sparkline of the last 30 minutes. */
function Usage({ name, values = [], reserved, unit }: { name: string; values?: (number | null)[]; reserved: number; unit: (typeof UNITS)["cores" | "bytes"] }) {
  const { format } = unit;
  if (values.every((value) => value === null)) return <span className="text-soft">–</span>;
  const latest = values.at(-1);
  return (
    <span className="flex items-center gap-2" title={`Using ${outOf(latest ?? 0, reserved, format)} reserved`}>
      <span className="w-10 shrink-0">
        <Sparkline values={values} label={`${name} in the last 30 minutes`} unit={unit} className="h-5 w-full" />
      </span>
      {latest == null ? <span className="text-soft">–</span> : format(latest)}
    </span>
  );
}

export function Url({ url }: { url?: string }) {
  if (!url) return <span className="text-soft">–</span>;
  return (
    <a href={url} target="_blank" rel="noreferrer" title={url} className="line-clamp-2 py-1 text-xs leading-4 whitespace-normal break-all text-accent hover:underline">
      {withoutScheme(url)}
    </a>
  );
}

export const COLUMNS: Column<Workload>[] = [
  {
    header: "Name",
    sortBy: "workload",
    cell: (row) => (
      <NameCell scope={row}>
        <WorkloadLink workload={row} /> {row.spec.kind !== "service" && <Tag>{row.spec.kind}</Tag>}
      </NameCell>
    ),
  },
  { header: "URL", showFrom: "xl", width: "11rem", cell: (row) => <Url url={row.urls?.[0]} /> },
  { header: "Environment", showFrom: "md", cell: (row) => <ScopeLabel scope={row} /> },
  { header: "Status", sortBy: "phase", width: "10rem", cell: (row) => <HealthBadge workload={row} /> },
  { header: "Replicas", sortBy: "replicas_ready", showFrom: "md", width: "7rem", cell: (row) => <ReplicaCount ready={row.replicas_ready} running={row.replicas_running} desired={row.replicas_desired} /> },
  { header: "CPU", showFrom: "xl", width: "9rem", cell: (row) => <Usage name="CPU" values={row.usage?.cpu.map((millicores) => millicores && millicores / 1000)} reserved={row.replicas_desired * (row.spec.resources.cpu_request ?? row.spec.resources.cpu)} unit={UNITS.cores} /> },
  { header: "Memory", showFrom: "xl", width: "8rem", cell: (row) => <Usage name="Memory" values={row.usage?.memory} reserved={row.replicas_desired * row.spec.resources.memory_request} unit={UNITS.bytes} /> },
  { header: "Release", sortBy: "release", showFrom: "2xl", align: "right", width: "5.25rem", cell: (row) => row.release },
  { header: "Restarts", sortBy: "restarts", showFrom: "xl", align: "right", width: "5.5rem", cell: (row) => <span className={row.restarts > 0 ? "font-medium text-warn" : "text-soft"}>{row.restarts}</span> },
  {
    header: "Updated",
    sortBy: "updated_at",
    showFrom: "2xl",
    align: "right",
    width: "6rem",
    cell: (row) => (
      <span className="text-soft">
        <Time at={row.updated_at} />
      </span>
    ),
  },
];
