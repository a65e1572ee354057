import { nodePath, optimus } from "../../api/client";
import type { Needs } from "../../api/me";
import type { DrainPreview, Node } from "../../api/types";
import { count } from "../../lib/format";
import { statusLabel } from "../../lib/phases";
import type { Action } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Message } from "../../ui/code";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { ConfirmName, Field, formText, Input, PATTERNS, Textarea } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { nodeStatus } from "./status";

export const isDraining = (node: Node) => !!node.drain && !node.drain.done_at;

/** Compares `key=value` lines with the current labels. A removed label maps to `null`. */
function labelChanges(text: string, current: Node["labels"]): [string, string | null][] {
  const lines = text.split("\n").filter((line) => line.trim());
  const next = new Map(lines.map((line) => line.split("=")).map(([key = "", ...value]) => [key.trim(), value.join("=").trim()]));
  const removed = Object.keys(current).filter((key) => !next.has(key));
  return [...[...next].filter(([key, value]) => current[key] !== value), ...removed.map((key): [string, null] => [key, null])];
}

function DrainOutcome({ replica: { to, outcome, reason } }: { replica: DrainPreview["replicas"][number] }) {
  if (to) return `Moves to ${to}`;
  return (
    <>
      <Tag tone={reason ? "warn" : "idle"}>{statusLabel(outcome)}</Tag> <Message>{reason?.message}</Message>
    </>
  );
}

function DrainPlan({ name }: { name: string }) {
  return (
    <Loaded of={useGet<DrainPreview>(`${nodePath(name)}:preview-drain`)}>
      {({ replicas, warnings = [] }) => {
        const blocked = replicas.filter((replica) => replica.outcome === "waits").length;
        return (
          <>
            {warnings.map((warning) => (
              <Banner key={warning} tone="warn" title="The control plane will stop with this host">
                <Message>{warning}</Message>
              </Banner>
            ))}
            {blocked > 0 && (
              <Banner tone="warn" title={`${count(blocked, "replica", "replicas")} cannot be moved`}>
                Replicas that cannot be moved will be stopped at the deadline.
              </Banner>
            )}
            <div className="overflow-clip rounded-lg border border-line *:max-h-72">
              <Table
                label="Drain preview"
                rows={replicas.map((replica, index) => ({ ...replica, index }))}
                // A canary has the same name as a stable replica.
                rowKey={(replica) => String(replica.index)}
                empty={<EmptyState title="No replicas on this node" />}
                columns={[
                  { header: "Replica", cell: (replica) => <span className="font-medium md:whitespace-nowrap">{replica.replica}</span> },
                  { header: "Outcome", cell: (replica) => <DrainOutcome replica={replica} /> },
                ]}
              />
            </div>
          </>
        );
      }}
    </Loaded>
  );
}

/** Returns a node's actions by name, in menu order. Those that do not apply are hidden. */
export function nodeActions(node: Node, onRemoved?: () => void) {
  const { name } = node;
  // Two nodes can have the same name, and the API refuses an ambiguous one.
  const path = nodePath(node.id);
  const status = nodeStatus(node);
  const needs: Needs = ["nodes:admin"];
  return {
    labels: {
      label: "Edit labels",
      title: `Edit labels of ${name}`,
      submitLabel: "Save labels",
      icon: "edit",
      needs,
      dialog: (
        <Field label="Labels" hint="One key=value pair per line. Workloads select nodes by label in their placement constraints.">
          <Textarea name="labels" rows={5} placeholder="disk=ssd" className="font-mono text-sm" defaultValue={Object.entries(node.labels).map((pair) => pair.join("=")).join("\n")} />
        </Field>
      ),
      request: (form) => {
        const changes = labelChanges(formText(form, "labels"), node.labels);
        return { path: `${path}:label`, body: { labels: Object.fromEntries(changes) }, cli: optimus("nodes", "label", name, ...changes.map(([key, value]) => (value === null ? `${key}-` : `${key}=${value}`))) };
      },
      success: `Labels of ${name} saved.`,
    },
    pool: {
      label: "Change pool",
      title: `Change pool of ${name}`,
      icon: "environments",
      needs,
      dialog: (
        <Field label="Pool" hint="The pool will be created if it does not exist. Running replicas will stay on the node.">
          <Input name="pool" required defaultValue={node.pool} pattern={PATTERNS.name} />
        </Field>
      ),
      request: (form) => ({ path: `${path}:pool`, body: { pool: formText(form, "pool") }, cli: optimus("nodes", "pool", name, formText(form, "pool")) }),
      success: `Pool of ${name} changed.`,
    },
    cordon: {
      label: "Cordon node",
      title: `Cordon ${name}`,
      icon: "pause",
      needs,
      hidden: node.cordoned,
      dialog: <p>No new replicas will be placed on {name}. Its current replicas will keep running.</p>,
      request: () => ({ path: `${path}:cordon`, cli: optimus("nodes", "cordon", name) }),
      success: `${name} cordoned.`,
    },
    uncordon: {
      label: "Uncordon node",
      title: `Uncordon ${name}`,
      icon: "play",
      needs,
      hidden: !node.cordoned,
      request: () => ({ path: `${path}:uncordon`, cli: optimus("nodes", "uncordon", name) }),
      success: `${name} uncordoned.`,
    },
    drain: {
      label: "Drain node",
      title: `Drain ${name}`,
      icon: "logout",
      needs,
      size: "lg",
      hidden: status !== "up" && status !== "cordoned",
      dialog: (
        <>
          <p>This will cordon {name} and move its replicas to other nodes. Each replacement starts before the original stops.</p>
          <DrainPlan name={name} />
          <Field label="Deadline" hint="Replicas that are still on the node after this time will be stopped. For example 30s, 10m or 1h.">
            <Input name="deadline" defaultValue="1h" pattern={PATTERNS.duration} />
          </Field>
        </>
      ),
      request: (form) => {
        const deadline = formText(form, "deadline") || "1h";
        return { path: `${path}:drain`, body: { deadline }, cli: optimus("nodes", "drain", name, ["--deadline", deadline]) };
      },
      success: `Draining ${name}.`,
    },
    cancelDrain: {
      label: "Cancel drain",
      title: `Cancel drain of ${name}`,
      icon: "stop",
      needs,
      hidden: !isDraining(node),
      request: () => ({ path: `${path}:cancel-drain`, cli: optimus("nodes", "drain", name, "--cancel") }),
      success: `Drain of ${name} cancelled.`,
    },
    remove: {
      label: "Remove node",
      title: `Remove ${name}`,
      icon: "trash",
      needs,
      danger: true,
      dialog: (
        <>
          <p>This will revoke the certificate of {name} and reschedule its replicas. The node will need a new token to rejoin.</p>
          {status !== "down" && node.replicas > 0 && <Banner tone="warn">This node is up and still has replicas. Drain it first to avoid downtime.</Banner>}
          <ConfirmName name={name} />
        </>
      ),
      request: () => ({ method: "DELETE", path, cli: optimus("nodes", "rm", name) }),
      success: `${name} removed.`,
      onSuccess: onRemoved,
    },
  } satisfies Record<string, Action>;
}
