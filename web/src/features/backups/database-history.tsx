import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { get, workloadPath } from "../../api/client";
import { useMay } from "../../api/me";
import type { DatabaseHistory, DatabaseTransaction } from "../../api/types";
import { absolute, count, milliseconds } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Select } from "../../ui/form";
import { Loaded } from "../../ui/query";
import { type RestoreSource, restoreAction } from "./restore-action";

const RANGES = { "1h": "Last hour", "24h": "Last day", "168h": "Last week" };

function describe({ dropped, truncated, deleted, updated, dropped_columns: columns = [] }: DatabaseTransaction["tables"][number]) {
  const rows = (number: number, verb: string) => number > 0 && `${count(number, "row", "rows")} ${verb}`;
  return [dropped && "dropped", truncated && "truncated", rows(deleted, "deleted"), rows(updated, "updated"), ...columns.map((name) => `column ${name} dropped`)].filter(Boolean).join(", ");
}

function Changes({ transaction: { tables, more_tables: more, during } }: { transaction: DatabaseTransaction }) {
  return (
    <div className="whitespace-normal py-1.5 [overflow-wrap:anywhere]">
      {tables.map((change) => (
        <p key={`${change.database}/${change.table}`}>
          <code title={`In database ${change.database}`}>{change.table || `database ${change.database}`}</code> {describe(change)}
        </p>
      ))}
      {more > 0 && <p>and {count(more, "more table", "more tables")}</p>}
      {during.length > 0 && <p className="text-soft">During: {during.map(({ summary }) => summary).join("; ")}</p>}
    </div>
  );
}

function Limits({ history: { unread, omitted, incomplete } }: { history: DatabaseHistory }) {
  if (unread.length === 0 && omitted === 0 && !incomplete) return null;
  return (
    <div className="p-4">
      <Banner title="This list may be incomplete">
        {unread.map(({ from, until, message }) => (
          <p key={from}>
            Not read from {absolute(from)} to {absolute(until)}: {message}.
          </p>
        ))}
        {omitted > 0 && <p>Not listed: {count(omitted, "older transaction", "older transactions")} with a TRUNCATE or a DROP.</p>}
        {incomplete && <p>Some changes could not be interpreted.</p>}
      </Banner>
    </div>
  );
}

/** The transactions of a managed PostgreSQL that removed or overwrote the most data. */
export function DatabaseHistoryCard({ source }: { source: RestoreSource }) {
  const { workload } = source;
  const [range, setRange] = useState("24h");
  const enabled = useMay(["backup", workload]);
  const path = `${workloadPath(workload).replace(/\/workloads\/(?=[^/]+$)/, "/databases/")}/history`;
  // Each request scans the WAL, so it is not repeated when the cluster's state changes.
  const query = useQuery({
    queryKey: ["database history", path, range],
    queryFn: ({ signal }) => get<DatabaseHistory>(path, { since: new Date(Date.now() - milliseconds(range)).toISOString() }, signal),
    staleTime: Infinity,
    gcTime: 0,
    enabled,
  });
  if (!enabled) return null;
  const restore = ({ id, at }: DatabaseTransaction) => ({ ...restoreAction(source, { time: Date.parse(at), before: id }), label: "Restore to just before this", submitLabel: "Restore", icon: undefined });
  const columns: Column<DatabaseTransaction>[] = [
    { header: "Committed", width: "12rem", cell: ({ at }) => <time dateTime={at}>{absolute(at)}</time> },
    { header: "Changes", cell: (transaction) => <Changes transaction={transaction} /> },
    { header: "Restore", hideHeader: true, align: "right", width: "13rem", cell: (transaction) => <ActionButton size="sm" action={restore(transaction)} /> },
  ];
  const rangeSelect = (
    <Select aria-label="Time range" value={range} onChange={(event) => setRange(event.target.value)}>
      {Object.entries(RANGES).map(([value, label]) => (
        <option key={value} value={value}>
          {label}
        </option>
      ))}
    </Select>
  );
  return (
    <Card flush title="Destructive changes" description="The largest deletions and updates, and every TRUNCATE and DROP" actions={rangeSelect}>
      <Loaded of={query}>
        {(history) => (
          <>
            <Table label="Destructive changes" rows={history.items.toReversed()} rowKey={({ id }) => id} columns={columns} empty={<EmptyState title="No destructive changes found" />} />
            <Limits history={history} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
