import type { Page, Status, Workload } from "../../api/types";
import type { Scope } from "../../app/scope";
import { useGet } from "../../ui/query";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";

/** The API's largest page. The totals of a larger project cover only this many workloads. */
export const MAX_WORKLOADS = 1000;

export interface Totals {
  workloads: number;
  ready: number;
  desired: number;
  partial: boolean;
}

export const scopeName = ({ project, environment }: Scope) => [project, environment].filter(Boolean).join("/");

/** Counts the workloads and replicas in `scope`. The server has totals only for the whole cluster. */
export function useTotals(scope: Scope, status?: Status): Totals | undefined {
  const scoped = scopeName(scope) !== "";
  const { data, isPlaceholderData } = useGet<Page<Workload>>(scoped ? "/v1/workloads" : undefined, { ...scope, filter: NOT_PIPELINE_JOB, page_size: MAX_WORKLOADS, fields: "workload,replicas_ready,replicas_desired" });
  if (!scoped) return status && { workloads: status.workloads, ready: status.replicas_ready, desired: status.replicas_desired, partial: false };
  if (!data || isPlaceholderData) return undefined;
  const sum = (field: "replicas_ready" | "replicas_desired") => data.items.reduce((total, workload) => total + workload[field], 0);
  return { workloads: data.items.length, ready: sum("replicas_ready"), desired: sum("replicas_desired"), partial: !!data.next_page_token };
}
