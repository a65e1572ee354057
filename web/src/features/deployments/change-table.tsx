import { workloadPath } from "../../api/client";
import type { Key, Release } from "../../api/types";
import { changes, valueOf as formatValue } from "../../lib/diff";
import { ErrorBanner } from "../../ui/banner";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { isMissing, useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";

export interface FieldChange {
  /** Set in tables that cover several workloads. */
  workload?: string;
  field: string;
  from?: string | null;
  to?: string | null;
}

/** A dotted path that may wrap after each dot. */
function FieldName({ field }: { field: string }) {
  return <code className="text-xs">{field.split(/(?<=\.)/).flatMap((part, index) => [part, <wbr key={index} />])}</code>;
}

function Value({ field, value, className }: { field: string; value?: string | null; className: string }) {
  if (value == null) return <span className="whitespace-nowrap text-soft">Not set</span>;
  const text = formatValue(field, value);
  // `wrap-anywhere` lets a column shrink to one character, so short values do not use it.
  const wrap = text.length > 16 ? "wrap-anywhere" : "";
  return (
    <div className={wrap ? "min-w-32" : "min-w-16"}>
      <code className={`rounded box-decoration-clone px-1 py-0.5 text-xs ${wrap} ${className}`}>{text}</code>
    </div>
  );
}

/** Shows changed fields with their old and new values. `from` and `to` are the column headers. `neutral` omits the removed and added colours. */
export function ChangeTable({ label, rows, from, to, neutral }: { label: string; rows: FieldChange[]; from: string; to: string; neutral?: boolean }) {
  const columns: Column<FieldChange>[] = [
    // Specs still store the replica count under its original name.
    { header: "Field", cell: ({ field }) => <FieldName field={field === "copies" ? "replicas" : field} /> },
    { header: from, width: "35%", cell: (row) => <Value field={row.field} value={row.from} className={neutral ? "bg-subtle" : "bg-bad-soft text-bad"} /> },
    { header: to, width: "35%", cell: (row) => <Value field={row.field} value={row.to} className={neutral ? "bg-subtle" : "bg-good-soft text-good"} /> },
  ];
  if (rows.some((row) => row.workload)) columns.unshift({ header: "Workload", cell: (row) => <span className="font-medium">{row.workload}</span> });
  return <Table label={label} rows={rows} rowKey={(row) => `${row.workload} ${row.field}`} columns={columns} />;
}

/** Loads two releases of a workload and shows how their specs and secret versions differ. */
export function ReleaseChanges({ workload, from, to }: { workload: Key; from: number; to: number }) {
  const before = useGet<Release>(`${workloadPath(workload)}/releases/${from}`);
  const after = useGet<Release>(`${workloadPath(workload)}/releases/${to}`);
  if (!before.data || !after.data) {
    const error = before.error ?? after.error;
    if (isMissing(error)) return <EmptyState title={`Release ${before.error ? from : to} is no longer retained`} />;
    return error ? <ErrorBanner error={error} className="m-4" /> : <Skeleton lines={2} />;
  }
  const rows = [...changes(before.data.spec, after.data.spec), ...changes(before.data.secrets ?? {}, after.data.secrets ?? {}, "secrets")];
  if (rows.length === 0) return <EmptyState title="No changed fields">Both releases have the same configuration, as after a restart.</EmptyState>;
  return <ChangeTable label="Changed fields" rows={rows} from={`Release ${from}`} to={`Release ${to}`} />;
}
