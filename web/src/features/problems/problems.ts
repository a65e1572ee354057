/** Presents the server's list of problems. The console does not decide what is failing. */
import type { LinkOptions } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Needs } from "../../api/me";
import type { HealthProblem, Key, ProblemList } from "../../api/types";
import type { Scope } from "../../app/scope";
import { statusLabel } from "../../lib/phases";
import { runLink } from "../pipelines/runs";
import { type WorkloadTab, workloadLink } from "../workloads/links";

/** The entries of one workload, the most severe first. */
export interface WorkloadReport {
  problems: HealthProblem[];
  notices: HealthProblem[];
  /** False if the list is missing, outdated or truncated, so that an empty report proves nothing. */
  known: boolean;
}

export function workloadReport(key: Key, list: ProblemList | undefined, isCurrent: boolean): WorkloadReport {
  const name = address(key);
  const own = (entries: HealthProblem[] = []) => entries.filter(({ subject }) => subject === name);
  return { problems: own(list?.problems), notices: own(list?.notices), known: isCurrent && list?.problems_more === 0 };
}

/** Nodes and the control plane belong to every scope. */
export const isInScope = (problem: HealthProblem, scope: Scope) => (["project", "environment"] as const).every((field) => !scope[field] || !problem[field] || problem[field] === scope[field]);

/** The labels that differ from the code. */
const LABELS: Record<string, string> = {
  alert: "Alert firing",
  auth_bypass: "Unprotected port",
  backup_local_only: "Local backups only",
  backup_pending: "No backup yet",
  deployment_failed: "Deploy failed",
  deployment_overdue: "Slow start",
  deployment_waiting: "Deploy waiting",
  image_outdated: "Newer image",
  job_failed: "Run failed",
  host_path_unprotected: "Host path without a backup",
  local_data_not_tied: "Data not pinned",
  local_data_split: "Data is split",
  pipeline_held: "Deploy held",
  replicas_not_ready: "Degraded",
  ssh_password_login: "SSH password login",
  volume_node_down: "Volume offline",
  volume_not_kept: "Data not kept",
  files_kept: "Files left behind",
};
const TONES = { critical: "bad", warning: "warn", notice: "idle" } as const;

export const problemLabel = ({ code }: HealthProblem) => LABELS[code] ?? statusLabel(code);
export const problemTone = ({ severity }: HealthProblem) => TONES[severity];
export const isAboutBackups = ({ code }: HealthProblem) => /^(backup|restore)_/.test(code);
export const workloadOf = ({ project, environment, workload }: HealthProblem): Key | undefined => (project && environment && workload ? { project, environment, workload } : undefined);

/** Returns whether the next step is a command whose output or form `nextPage` has. */
export function isNextPage(problem: HealthProblem): boolean {
  const step = problem.next_step;
  if (/^optimus (diagnose|explain) \S+$/.test(step)) return step.endsWith(` ${problem.subject}`) && nextPage(problem).tab === "diagnosis";
  return problem.code !== "alert" && /^optimus (errors|notifications add|nodes impact|(domains|pipelines|repo|notifications|webhooks) show)\b/.test(step);
}

interface Destination {
  label: string;
  link: LinkOptions;
  tab?: WorkloadTab;
  needs?: Needs;
}

export function subjectPage(problem: HealthProblem): Destination {
  const key = workloadOf(problem);
  if (key) return { label: "View workload", link: workloadLink(key) };
  if (problem.node) return { label: "View node", needs: ["nodes"], link: { to: "/nodes/$node", params: { node: problem.node } } };
  if (problem.project) return { label: "View pipelines", link: { to: "/pipelines", search: { project: problem.project } } };
  return { label: "View settings", link: { to: "/settings" } };
}

/** Returns the page on which a user can take the next step. */
export function nextPage(problem: HealthProblem): Destination {
  const { code, alerts, next_step: step } = problem;
  if (code === "alert" || code === "recovering") return { label: "View alert", link: { to: "/alerts", search: { id: alerts?.[0] } } };
  if (code === "delivery_failing" && step.startsWith("optimus webhooks ")) return { label: "View webhooks", needs: ["webhooks"], link: { to: "/settings", search: { tab: "webhooks" } } };
  if (code === "no_heartbeat") return { label: "Add receiver", needs: ["webhooks"], link: { to: "/alerts", search: { tab: "receivers" } } };
  if (code === "delivery_failing") return { label: "View receivers", needs: ["webhooks"], link: { to: "/alerts", search: { tab: "receivers" } } };
  if (code === "single_point_of_failure") return { label: "View impact", needs: ["nodes"], link: { to: "/nodes" } };
  if (code === "no_recovery_key" || code.startsWith("bucket_")) return { label: "View backups", link: { to: "/backups" } };
  if (code === "login_unavailable") return { label: "View ingress", needs: ["cluster:admin"], link: { to: "/domains", search: { tab: "ingress" } } };
  if (code === "auth_secret_missing" || code === "secret_rolled_back") return { label: "View secrets", link: { to: "/secrets" } };
  if (code.startsWith("certificate_")) return { label: "View domain", link: { to: "/domains", search: { host: /domains show (\S+)$/.exec(step)?.[1] } } };
  const [, number, project] = /^optimus pipelines show (\d+) -p (\S+)$/.exec(step) ?? [];
  if (number && project) return { label: "View run", link: runLink({ project, number: Number(number) }) };
  const [, heldProject, heldNumber] = /`optimus pipelines accept ([\w-]+)\/(\d+) \S+`$/.exec(step) ?? [];
  if (heldProject) return { label: "View run", link: runLink({ project: heldProject, number: Number(heldNumber) }) };
  const key = workloadOf(problem);
  if (!key) return subjectPage(problem);
  const openTab = (label: string, tab: WorkloadTab) => ({ label, tab, link: workloadLink(key, { tab }) });
  if (/^(primary_down|no_redundancy|database_failover|too_few_servers|async_commits|unlogged_tables)$/.test(code)) return openTab("View database", "overview");
  if (code === "new_error") return { label: "View errors", needs: ["logs", key], tab: "logs", link: workloadLink(key, { tab: "logs", view: "errors" }) };
  if (isAboutBackups(problem)) return openTab("View backups", "backups");
  if (code.startsWith("deployment_") || code === "client_failing" || code === "unverified") return openTab("View deployments", "deployments");
  if (code.startsWith("auth_")) return openTab("View settings", "settings");
  return openTab("Diagnose", "diagnosis");
}
