import type { LinkOptions } from "@tanstack/react-router";
import type { Page, Workload } from "../../api/types";
import { groupBy } from "../../lib/group";
import { useGet } from "../../ui/query";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";
import { HEALTH_FIELDS } from "../workloads/health";
import { isProduction } from "../workloads/links";

const FIELDS = `${HEALTH_FIELDS},replicas_running,release,updated_at,urls,spec.database.engine,deployment.release,deployment.commit`;

export const projectLink = (project?: string, environment?: string): LinkOptions => ({ to: "/", search: { project, environment } });

export const useProjectWorkloads = (project: string, limit: number) => useGet<Page<Workload>>("/v1/workloads", { project, fields: FIELDS, filter: NOT_PIPELINE_JOB, page_size: limit });

const rank = ({ urls, spec }: Workload) => (urls?.length ? 0 : spec.database ? 2 : spec.kind === "job" ? 3 : 1);

/** Groups workloads by environment: production first, then the largest. Each group lists sites, other services, databases and jobs in that order. */
export function byEnvironment(workloads: Workload[]): Map<string, Workload[]> {
  const groups = groupBy(workloads.toSorted((a, b) => rank(a) - rank(b)), ({ environment }) => environment);
  return new Map([...groups].sort(([a, inA], [b, inB]) => Number(isProduction(b)) - Number(isProduction(a)) || inB.length - inA.length));
}

export const workloadIcon = ({ spec }: Workload) => (spec.database ? "databases" : spec.kind === "job" ? "jobs" : "services");
