import type { Allocation, CheckResults } from "../../api/types";
import { milliseconds } from "../../lib/format";
import { StatusBadge } from "../../ui/badge";
import { Card } from "../../ui/card";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { ReplicaCell } from "../workloads/replica-count";
import { replicaPath } from "./actions";

const REFRESH_MS = 5_000;
const MAX_ROWS = 10;

const resultKey = ({ at, check }: CheckResults["items"][number]) => `${at} ${check}`;

/** `builtIn` hides the command of a check that Optimus defined. */
export function HealthChecks({ replica, builtIn }: { replica: Allocation; builtIn?: boolean }) {
  const checks = useGet<CheckResults>(`${replicaPath(replica)}:checks`, {}, REFRESH_MS);
  const results = checks.data?.items ?? [];
  const history = results.length > 0 && (
    <span role="img" aria-label={`${results.filter(({ good }) => good).length} of the last ${results.length} checks passed`} className="flex flex-wrap gap-0.5">
      {results.map((result) => (
        <ReplicaCell key={resultKey(result)} state={result.good ? "ready" : "failing"} />
      ))}
    </span>
  );
  return (
    <Card title="Health checks" actions={history} flush>
      <Loaded of={checks}>
        {() => (
          <Table
            label="Health checks"
            rows={results.slice(-MAX_ROWS).reverse()}
            rowKey={resultKey}
            empty={<EmptyState title="No results">No health check is configured, or none has run yet.</EmptyState>}
            columns={[
              { header: "Time", cell: ({ at }) => <Time at={at} />, width: "6rem" },
              { header: "Result", cell: ({ good }) => <StatusBadge status={good ? "passed" : "failed"} tone={good ? "good" : "bad"} /> },
              { header: "Type", cell: ({ check }) => <span className="capitalize">{check}</span>, showFrom: "xl" },
              { header: "Probe", cell: ({ asked }) => (builtIn ? "Built-in check" : <code className="text-xs">{asked}</code>), showFrom: "md" },
              { header: "Response", cell: ({ answer }) => answer },
              { header: "Duration", cell: ({ took }) => `${milliseconds(took)} ms`, showFrom: "md", align: "right" },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
