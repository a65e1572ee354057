import { useSearch } from "@tanstack/react-router";
import { workloadPath } from "../../api/client";
import type { RecoveryPoint } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { absolute, bytes, count, percent } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { List } from "../../ui/virtual-list";
import { deleteBackupsAction } from "./actions";
import { parseTarget, savings, shortId } from "./points";
import { type RestoreSource, restoreAction } from "./restore-action";
import { Timeline } from "./timeline";

const COLUMNS: Column<RecoveryPoint>[] = [
  {
    header: "Created",
    cell: ({ at, missed, suspect, abandoned }) => (
      <>
        <time dateTime={at} title={absolute(at)} className="font-medium">
          {new Date(at).toLocaleString("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second: "2-digit" })}
        </time>{" "}
        {!!missed && <Tag tone="warn">{count(missed, "file", "files")} skipped</Tag>}{" "}
        {suspect && <Tag tone="warn">Taken during an incomplete restore</Tag>} {abandoned && <Tag>Abandoned by a restore</Tag>}
      </>
    ),
  },
  { header: "ID", showFrom: "md", width: "6.5rem", cell: (point) => <code className="text-soft">{shortId(point)}</code> },
  {
    header: "Location",
    showFrom: "xl",
    cell: ({ to, node_name, original_id, continuous }) => (
      <>
        {to ?? node_name} {original_id && <Tag>Copy</Tag>} {continuous && <Tag>WAL</Tag>}
      </>
    ),
  },
  { header: "Files", showFrom: "xl", align: "right", width: "6rem", cell: (point) => point.files.toLocaleString("en") },
  { header: "Size", showFrom: "md", align: "right", width: "6rem", cell: (point) => bytes(point.bytes) },
  { header: "New data", showFrom: "md", align: "right", width: "6.5rem", cell: (point) => bytes(point.stored_bytes) },
  { header: "Saved", showFrom: "xl", align: "right", width: "5.5rem", cell: (point) => percent(savings(point.stored_bytes, point.bytes)) },
];

/** The timeline and the table of a workload's backups. The selected restore point is in the URL, so it can be shared for review. */
export function RestorePoints({ source, total }: { source: RestoreSource; total: number }) {
  const { workload, points, orphaned } = source;
  const target = parseTarget(useSearch({ strict: false, select: (search: { at?: string }) => search.at }));
  const setSearch = useSetSearch();
  const select = (at: string) => setSearch({ at }, true);
  const restoreColumn: Column<RecoveryPoint> = {
    header: "Restore",
    hideHeader: true,
    align: "right",
    width: "5.5rem",
    cell: (point) => <ActionButton size="sm" action={{ ...restoreAction(source, { backup: point.id }), icon: undefined }} />,
  };
  return (
    <Card flush title={count(total, "backup", "backups")} actions={<ActionButton action={{ ...restoreAction(source, target), label: "Restore selected point", submitLabel: "Restore" }} />}>
      <Timeline workload={workload} points={points} target={target} onSelect={select} />
      <List<RecoveryPoint>
        label="Backups"
        path={`${workloadPath(workload)}/backups`}
        rowKey={(point) => point.id}
        columns={[...COLUMNS, restoreColumn]}
        rowMenu={{ name: (point) => `backup ${shortId(point)}`, actions: (point) => [{ label: "Select on timeline", icon: "link", onSelect: () => select(point.id) }, deleteBackupsAction(workload, orphaned, point)] }}
        empty={<EmptyState title="No backups yet" />}
      />
    </Card>
  );
}
