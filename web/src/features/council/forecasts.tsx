import { useDenied, useMay } from "../../api/me";
import type { Forecast, Outlook } from "../../api/types";
import { absolute } from "../../lib/format";
import { StatusBadge } from "../../ui/badge";
import { Card } from "../../ui/card";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Meter } from "../../ui/meter";
import { Loaded, useGet } from "../../ui/query";
import { useNow } from "../../ui/time";
import { NodeLink } from "../workloads/links";
import { forecastStatus, OUTLOOK_REFRESH_MS, soonestFirst } from "./outlook";

const MAX_ROWS = 50;

function Name({ forecast: { kind, name } }: { forecast: Forecast }) {
  if (kind === "memory") return "Memory of the largest replica";
  if (kind === "volume") return "Fullest volume";
  if (kind === "node_loss") return `Pool ${name} without its largest node`;
  return (
    <>
      Data disk of <NodeLink name={name} inline />
    </>
  );
}

export function ForecastCard({ forecasts }: { forecasts: Forecast[] }) {
  const now = useNow(60_000);
  const footer = forecasts.length > MAX_ROWS && `Showing the ${MAX_ROWS} most urgent of ${forecasts.length}.`;
  return (
    <Card title="Forecasts" description="A forecast has a date only if usage grows steadily." footer={footer} flush>
      <Table
        label="Forecasts"
        rows={soonestFirst(forecasts, now).slice(0, MAX_ROWS)}
        rowKey={({ kind, name }) => `${kind} ${name}`}
        columns={[
          { header: "Resource", cell: (row) => <Name forecast={row} /> },
          { header: "Used", showFrom: "md", width: "12rem", cell: ({ used_percent }) => <Meter value={used_percent / 100} label={`${used_percent}% used`} /> },
          { header: "Growth per day", showFrom: "md", align: "right", width: "9rem", cell: ({ percent_per_day }) => (percent_per_day > 0 ? `+${percent_per_day}%` : <span className="text-soft">–</span>) },
          { header: "Full", width: "9rem", cell: (row) => <StatusBadge status="forecast" {...forecastStatus(row, now)} title={row.full_at ? absolute(row.full_at) : undefined} /> },
        ]}
        empty={<EmptyState title="No forecasts yet">There are no recent metrics.</EmptyState>}
      />
    </Card>
  );
}

/** The forecasts of the nodes' disks and of the pools. */
export function ClusterForecasts() {
  const denied = useDenied(["nodes"]);
  const outlook = useGet<Outlook>(useMay(["nodes"]) ? "/v1/council/outlook" : undefined, {}, OUTLOOK_REFRESH_MS);
  if (!denied) return <Loaded of={outlook}>{({ forecasts }) => <ForecastCard forecasts={forecasts} />}</Loaded>;
  return (
    <Card flush>
      <EmptyState icon="nodes" title="Node forecasts are unavailable">
        {denied}. Each service's own forecasts are on its Recommendations tab.
      </EmptyState>
    </Card>
  );
}
