import { Link, type LinkOptions } from "@tanstack/react-router";
import { useMay } from "../../api/me";
import type { Backups, Cluster, Deployment, Page, Status } from "../../api/types";
import type { Scope } from "../../app/scope";
import { ago, count } from "../../lib/format";
import { groupBy } from "../../lib/group";
import { Stat, StatGrid } from "../../ui/card";
import { isRefused, useGet } from "../../ui/query";
import { useNow } from "../../ui/time";
import { protection } from "../backups/state";
import { useProblems } from "../problems/use-problems";
import type { Totals } from "./totals";

const MINUTE_MS = 60_000;
const DAY_MS = 24 * 60 * MINUTE_MS;
const PAGE_SIZE = 1000;
const LOADING = "Loading…";

/** A number, or a part of a total, that links to its list. */
function Value({ label, value, total, more, link }: { label: string; value: number; total?: number; more?: unknown; link: LinkOptions }) {
  const [part, whole] = [value.toLocaleString("en"), total?.toLocaleString("en")];
  const suffix = more ? "+" : "";
  return (
    <Link {...link} aria-label={`${label}: ${part}${whole ? ` of ${whole}` : ""}${suffix}`} className="inline-block min-w-6 underline-offset-4 hover:underline">
      {part}
      <span className="text-lg font-normal text-soft">
        {whole && ` of ${whole}`}
        {suffix}
      </span>
    </Link>
  );
}

function ReplicasStat({ totals }: { totals?: Totals }) {
  const label = "Replicas ready";
  if (!totals) return <Stat label={label} value={undefined} detail={LOADING} />;
  const { ready, desired, workloads, partial } = totals;
  const link: LinkOptions = { to: "/services", search: ready < desired ? { state: "attention" } : {} };
  return <Stat label={label} tone={ready < desired ? "warn" : undefined} value={<Value label={label} value={ready} total={desired} link={link} />} detail={`In ${partial ? "the first " : ""}${count(workloads, "workload", "workloads")}`} />;
}

function NodesStat({ status }: { status?: Status }) {
  const label = "Nodes up";
  const voters = useGet<Cluster>(useMay(["cluster:view"]) ? "/v1/cluster" : undefined).data?.servers.filter(({ role }) => role === "leader" || role === "voter");
  if (!status) return <Stat label={label} value={undefined} detail={LOADING} />;
  const { nodes_up: up, nodes_down: down } = status;
  const quorum = voters && `Quorum: ${voters.filter(({ alive }) => alive).length} of ${count(voters.length, "server", "servers")} up`;
  return <Stat label={label} tone={down > 0 ? "bad" : undefined} value={<Value label={label} value={up} total={up + down} link={{ to: "/nodes", search: down > 0 ? { state: "down" } : {} }} />} detail={quorum} />;
}

function DeploymentsStat({ scope }: { scope: Scope }) {
  const label = "Deployments in 24 h";
  const since = new Date(useNow(10 * MINUTE_MS) - DAY_MS).toISOString();
  const { data, error } = useGet<Page<Deployment>>("/v1/deployments", { ...scope, page_size: PAGE_SIZE, fields: "phase,ended_at", filter: `created_at > "${since}"` });
  if (!data) return <Stat label={label} value={undefined} detail={error ? "Unavailable" : LOADING} />;
  const failed = data.items.filter(({ phase }) => phase === "failed" || phase === "rolled_back").length;
  const active = data.items.filter(({ ended_at }) => !ended_at).length;
  const detail = [active > 0 && `${active} in progress`, failed > 0 ? `${failed} failed` : "0 failed"].filter(Boolean).join(", ");
  return <Stat label={label} value={<Value label={label} value={data.items.length} more={data.next_page_token} link={{ to: "/deployments" }} />} detail={detail} />;
}

function BackupsStat({ scope }: { scope: Scope }) {
  const label = "Protected by backups";
  const { reportOf } = useProblems();
  const { data, error } = useGet<Page<Backups>>("/v1/backups", { ...scope, page_size: PAGE_SIZE, fields: "key,newest.at,last_run.phase,concern,local_only,protection.state,policy.schedule,policy.continuous" });
  if (isRefused(error)) return <Stat label={label} value={undefined} detail="Requires permission" />;
  if (!data?.items.length) return <Stat label={label} value={undefined} detail={data ? "No backups configured" : error ? "Unavailable" : LOADING} />;
  const unprotected = data.items.map((backups) => protection(backups, reportOf(backups.key))).filter(({ tone }) => tone !== "good");
  const states = [...groupBy(unprotected, ({ status }) => status)].map(([status, members]) => `${members.length} ${status === "no backup" ? "without a backup" : status}`);
  const latest = data.items.flatMap(({ newest }) => newest?.at ?? []).sort().at(-1);
  const value = <Value label={label} value={data.items.length - unprotected.length} total={data.items.length} more={data.next_page_token} link={{ to: "/backups" }} />;
  return <Stat label={label} tone={unprotected.some(({ tone }) => tone !== "idle") ? "warn" : undefined} value={value} detail={[latest && `Latest ${ago(latest, Date.now())}`, ...states].filter(Boolean).join(", ")} />;
}

export function KeyNumbers({ scope, status, totals }: { scope: Scope; status?: Status; totals?: Totals }) {
  const seesNodes = useMay(["nodes"]);
  return (
    <StatGrid>
      <ReplicasStat totals={totals} />
      {seesNodes && <NodesStat status={status} />}
      <DeploymentsStat scope={scope} />
      <BackupsStat scope={scope} />
    </StatGrid>
  );
}
