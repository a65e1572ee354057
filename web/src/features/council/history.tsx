import { useSearch } from "@tanstack/react-router";
import type { Recommendation } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { is } from "../../lib/filter";
import { person } from "../../lib/format";
import { StatusBadge } from "../../ui/badge";
import { Card, Toolbar } from "../../ui/card";
import { Message } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { reopenAction } from "./actions";
import { RecommendationLink, Subject } from "./parts";
import { badgeOf } from "./recommendations";

const STATUSES = [
  { value: "all", label: "All" },
  { value: "applied", label: "Applied" },
  { value: "snoozed", label: "Snoozed" },
  { value: "dismissed", label: "Dismissed" },
  { value: "withdrawn", label: "Withdrawn" },
] as const;

const COLUMNS: Column<Recommendation>[] = [
  {
    header: "Recommendation",
    cell: ({ id, summary, subject }) => (
      <>
        <RecommendationLink id={id}>
          <Message>{summary}</Message>
        </RecommendationLink>
        <span className="block truncate text-xs text-soft md:hidden">{subject}</span>
      </>
    ),
  },
  { header: "Subject", showFrom: "md", width: "13rem", cell: (row) => <Subject recommendation={row} /> },
  { header: "Status", width: "8rem", cell: (row) => <StatusBadge {...badgeOf(row)} title={row.applied?.outcome ?? row.dismiss_reason ?? undefined} /> },
  { header: "Applied by", showFrom: "xl", width: "9rem", cell: ({ applied }) => (applied?.automatic ? "Self-healing" : (person(applied?.by) ?? <span className="text-soft">–</span>)) },
  { header: "Updated", showFrom: "xl", align: "right", width: "6.5rem", cell: (row) => <Time at={row.changed_at} /> },
];

/** Lists the recommendations that are no longer open. */
export function History() {
  const status = selectedOption(STATUSES, useSearch({ from: "/shell/council" }).status);
  const setSearch = useSetSearch();
  const filter = status === "all" ? 'status != "open"' : status === "applied" ? "applied:*" : is("status", status);
  return (
    <div>
      <Toolbar>
        <SegmentedControl label="Status" options={STATUSES} value={status} onChange={(next) => setSearch({ status: next === "all" ? undefined : next })} />
      </Toolbar>
      <Card flush>
        <List<Recommendation>
          label="Past recommendations"
          path="/v1/recommendations"
          query={{ ...useScope(), all: true, filter }}
          order="changed_at desc"
          rowKey={({ id }) => String(id)}
          columns={COLUMNS}
          rowMenu={{ name: ({ id }) => `recommendation ${id}`, actions: (row) => [reopenAction(row)] }}
          empty={
            <EmptyState icon="council" title={status === "all" ? "No past recommendations yet" : `No ${status} recommendations`}>
              Recommendations are listed here after they are applied, snoozed, dismissed or withdrawn.
            </EmptyState>
          }
        />
      </Card>
    </div>
  );
}
