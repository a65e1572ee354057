import { optimus } from "../../api/client";
import type { Page, Silence } from "../../api/types";
import { useScope } from "../../app/scope";
import { person } from "../../lib/format";
import type { Action } from "../../ui/action";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { scopeLabel } from "./rules";
import { changeNeeds, PAGE_MAX } from "./scope-fields";

function describeSilence({ rule, scope, node }: Silence): string {
  const of = scope && !(scope.nodes && node) && `of ${scopeLabel(scope)}`;
  return [rule ?? "All alerts", of, node && `on node ${node}`].filter(Boolean).join(" ");
}

const endAction = (silence: Silence): Action => ({
  label: "End silence",
  title: `End silence: ${describeSilence(silence)}`,
  icon: "bell",
  needs: changeNeeds(silence.scope ?? { nodes: true }),
  dialog: <p>This will send notifications for the alerts that started during the silence and are still active.</p>,
  request: () => ({ method: "DELETE", path: `/v1/silences/${encodeURIComponent(silence.id)}`, cli: optimus("alerts", "unsilence", silence.id) }),
  success: "Silence ended.",
});

const COLUMNS: Column<Silence>[] = [
  { header: "Matches", cell: (silence) => <span className="font-medium wrap-anywhere">{describeSilence(silence)}</span> },
  { header: "Comment", showFrom: "md", cell: ({ comment }) => <span className="text-soft wrap-anywhere">{comment}</span> },
  { header: "Created by", showFrom: "md", cell: ({ created_by }) => person(created_by) },
  { header: "Ends", align: "right", cell: ({ ends_at }) => <Time at={ends_at} /> },
];

export function Silences() {
  const silences = useGet<Page<Silence>>("/v1/silences", { ...useScope(), page_size: PAGE_MAX });
  const empty = (
    <EmptyState icon="pause" title="No silences">
      A silence suppresses the notifications of matching alerts for a time, for example during maintenance.
    </EmptyState>
  );
  return (
    <Card flush>
      <Loaded of={silences}>{({ items }) => <Table label="Silences" rows={items} rowKey={({ id }) => id} columns={COLUMNS} rowMenu={{ name: describeSilence, actions: (silence) => [endAction(silence)] }} empty={empty} />}</Loaded>
    </Card>
  );
}
