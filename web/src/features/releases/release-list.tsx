import { Link } from "@tanstack/react-router";
import { useState } from "react";
import type { Workload } from "../../api/types";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Loaded } from "../../ui/query";
import { Time } from "../../ui/time";
import { rollbackAction, rollbackDeployAction } from "../rollback/actions";
import { workloadLink } from "../workloads/links";
import { type ReleaseSummary, useReleases } from "./releases";
import { VerdictDetails } from "./verdict";

const COLLAPSED_ROWS = 5;

const columns = (workload: Workload): Column<ReleaseSummary>[] => [
  {
    header: "Release",
    width: "20%",
    cell: ({ number, current }) => (
      <span className="flex flex-wrap items-center gap-x-2">
        <Link {...workloadLink(workload, { tab: "config", to: String(number) })} className="name-link whitespace-nowrap">
          Release {number}
        </Link>
        {current && <Tag>Current</Tag>}
      </span>
    ),
  },
  { header: "Verdict", cell: ({ verdict }) => (verdict ? <VerdictDetails verdict={verdict} /> : <span className="text-soft">Not watched</span>) },
  { header: "Created", showFrom: "md", align: "right", width: "6.5rem", cell: (release) => <Time at={release.created_at} /> },
];

/** Lists a workload's retained releases with their verdicts. */
export function ReleaseList({ workload }: { workload: Workload }) {
  const query = useReleases(workload);
  const [expanded, setExpanded] = useState(false);
  const releases = query.data?.items ?? [];
  const current = releases.find((release) => release.current);
  const rows = releases.filter((release, index) => expanded || index < COLLAPSED_ROWS || release.current);
  const showAll = rows.length < releases.length && (
    <Button variant="ghost" size="sm" onClick={() => setExpanded(true)}>
      Show all {releases.length} releases
    </Button>
  );
  const description = !!current?.deployed_with?.length && `Release ${current.number} was deployed with ${current.deployed_with.join(", ")}.`;
  return (
    <Card flush title="Releases" description={description} actions={<ActionButton action={rollbackDeployAction(workload, current)} />} footer={showAll}>
      <Loaded of={query}>
        {() => (
          <Table
            label="Releases"
            rows={rows}
            rowKey={({ number }) => String(number)}
            columns={columns(workload)}
            rowMenu={{ name: ({ number }) => `release ${number}`, actions: ({ number, current }) => [!current && rollbackAction(workload, number)] }}
            empty={<EmptyState title="No releases yet" />}
          />
        )}
      </Loaded>
    </Card>
  );
}
