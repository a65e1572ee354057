import { optimus } from "../../api/client";
import type { Rebalancing as Plan } from "../../api/types";
import { count } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Checkbox, Field, formText, Input, PATTERNS } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { NodeLink } from "../workloads/links";
import { SettingRow } from "./setting-row";

const MAX_MOVES_SHOWN = 100;

const replicas = (n: number) => count(n, "replica", "replicas");

const editAction = (settings: Plan["settings"]): Action => ({
  label: "Edit schedule",
  title: "Edit rebalancing schedule",
  submitLabel: "Save schedule",
  icon: "edit",
  needs: ["nodes:admin"],
  dialog: (
    <>
      <Checkbox name="automatic" label="Rebalance automatically" defaultChecked={settings.automatic} />
      <div className="grid grid-cols-2 gap-3">
        <Field label="Interval" hint="From 1m to 30d.">
          <Input name="every" required defaultValue={settings.every} pattern={PATTERNS.duration} />
        </Field>
        <Field label="Maximum moves" hint="Replicas per interval.">
          <Input name="moves" type="number" min={1} max={1000} required defaultValue={settings.moves} />
        </Field>
      </div>
    </>
  ),
  request: (form) => {
    const body = { automatic: form.has("automatic"), every: formText(form, "every"), moves: Number(formText(form, "moves")) };
    return { method: "PUT", path: "/v1/rebalance", body, cli: optimus("rebalance", ["--auto", body.automatic ? "on" : "off"], ["--every", body.every], ["--moves", body.moves]) };
  },
  success: "Rebalancing schedule saved.",
});

const rebalanceAction = (moves: number): Action => ({
  label: "Rebalance now",
  title: "Rebalance now",
  hidden: moves === 0,
  needs: ["nodes:admin"],
  dialog: <p>This will move {replicas(moves)}. Each replacement starts before the original stops.</p>,
  request: () => ({ path: "/v1/rebalance", body: {}, cli: "optimus rebalance" }),
  success: "Rebalancing started.",
});

export function Rebalancing() {
  return (
    <Loaded of={useGet<Plan>("/v1/rebalance")} lines={6}>
      {({ settings, moves }) => (
        <>
          <Card flush title="Schedule">
            <SettingRow title="Automatic rebalancing" status={<StatusBadge status={settings.automatic ? "on" : "off"} tone={settings.automatic ? "good" : "idle"} />} control={<ActionButton action={editAction(settings)} />}>
              {settings.automatic ? `Moves up to ${replicas(settings.moves)} to less loaded nodes every ${settings.every}.` : "Replicas are moved to less loaded nodes only when you start a rebalance."}
            </SettingRow>
          </Card>
          <Card flush title="Proposed moves" actions={<ActionButton action={rebalanceAction(moves.length)} variant="primary" />} footer={moves.length > MAX_MOVES_SHOWN && `Showing ${MAX_MOVES_SHOWN} of ${moves.length}.`}>
            <Table
              label="Proposed moves"
              rows={moves.slice(0, MAX_MOVES_SHOWN)}
              rowKey={(move) => move.allocation}
              empty={<EmptyState icon="success" title="No moves needed">No replica has a better node to move to.</EmptyState>}
              columns={[
                { header: "Replica", cell: (move) => <span className="font-medium">{move.replica}</span> },
                { header: "From", cell: (move) => <NodeLink name={move.from} /> },
                { header: "To", cell: (move) => <NodeLink name={move.to} /> },
                { header: "Reason", showFrom: "md", cell: (move) => <Message>{move.reason}</Message> },
              ]}
            />
          </Card>
        </>
      )}
    </Loaded>
  );
}
