import { Link, type LinkOptions } from "@tanstack/react-router";
import type { ReactNode } from "react";
import { useMay } from "../../api/me";
import type { Event, Key, Place } from "../../api/types";
import { Tag } from "../../ui/badge";

export type WorkloadTab = "overview" | "replicas" | "logs" | "metrics" | "deployments" | "variables" | "settings" | "config" | "backups" | "events" | "access" | "recommendations" | "diagnosis";
type Location = Pick<Key, "project" | "environment">;

export function workloadLink({ project, environment, workload }: Key, search: { tab?: WorkloadTab; replica?: string; to?: string; view?: string } = {}): LinkOptions {
  return { to: "/services/$project/$environment/$workload", params: { project, environment, workload }, search };
}

interface NameProps {
  /** Underlines the link, which is required inside a sentence. */
  inline?: boolean;
}

const linkClass = (inline?: boolean) => (inline ? "link" : "name-link");

export function WorkloadLink({ workload, tab, inline, children }: NameProps & { workload: Key; tab?: WorkloadTab; children?: ReactNode }) {
  return (
    <Link {...workloadLink(workload, { tab })} className={linkClass(inline)}>
      {children ?? workload.workload}
    </Link>
  );
}

export function NodeLink({ name, inline }: NameProps & { name: string }) {
  if (!useMay(["nodes"])) return <span>{name}</span>;
  return (
    <Link to="/nodes/$node" params={{ node: name }} className={linkClass(inline)}>
      {name}
    </Link>
  );
}

/** Links to the subject of an event, such as `shop/prod/web-0` or `node/n1`. */
export function SubjectLink({ event: { subject, kind }, inline }: NameProps & { event: Pick<Event, "subject" | "kind"> }) {
  const parts = subject.split("/");
  const [project = "", environment = "", name = ""] = parts;
  if (project === "node" && parts.length === 2) return <NodeLink name={environment} inline={inline} />;
  if (project === "domain" && parts.length === 2 && kind.startsWith("certificate")) {
    return (
      <Link to="/domains" search={{ host: environment }} className={linkClass(inline)}>
        {environment}
      </Link>
    );
  }
  if (parts.length !== 3) return <span className="font-medium">{subject}</span>;
  // Only the event's kind distinguishes the replica `web-0` from a workload of that name.
  const owner = kind.startsWith("copy_") ? /^(.+)-(\d+|release)$/.exec(name)?.[1] : undefined;
  return (
    <Link {...workloadLink({ project, environment, workload: owner ?? name }, owner ? { tab: "replicas", replica: name } : {})} className={linkClass(inline)}>
      {subject}
    </Link>
  );
}

export const isProduction = (environment: string) => /^(prod|live)/.test(environment);

/** Shows an environment's name. Production is highlighted. */
export function EnvironmentTag({ name }: { name: string }) {
  return <Tag tone={isProduction(name) ? "accent" : "idle"}>{name}</Tag>;
}

/** Shows a project and environment. */
export function ScopeLabel({ scope }: { scope: Location }) {
  return (
    <span className="text-soft">
      {scope.project} <EnvironmentTag name={scope.environment} />
    </span>
  );
}

/** Describes where a role or an API key applies. */
export const scopeText = ({ project, environment }: Place) => (project ? [project, environment].filter(Boolean).join("/") : "All projects");

/** The first cell of a row. On narrow screens, where the Environment column is hidden, it also shows the scope. */
export function NameCell({ scope, children }: { scope: Location; children: ReactNode }) {
  return (
    <>
      {children}
      <span className="block truncate text-xs text-soft md:hidden">
        {scope.project}/{scope.environment}
      </span>
    </>
  );
}
