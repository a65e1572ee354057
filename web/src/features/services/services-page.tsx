import { useSearch } from "@tanstack/react-router";
import { useState } from "react";
import { address } from "../../api/client";
import type { Workload } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { all, has, is } from "../../lib/filter";
import { ActionButton, type ActionList } from "../../ui/action";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput, Select } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { List } from "../../ui/virtual-list";
import { DEPLOY_ACTION, NEW_ACTION } from "../new/sources";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";
import { HealthUnknown } from "../problems/parts";
import { deleteAction, editAction, restartAction, scaleAction, stopAction } from "../workloads/actions";
import { workloadLink } from "../workloads/links";
import { BulkActions } from "./bulk-actions";
import { COLUMNS, FIELDS } from "./columns";

const STATES = [
  { value: "all", label: "All" },
  { value: "attention", label: "Needs attention" },
  { value: "degraded", label: "Degraded" },
  { value: "deploying", label: "Deploying" },
  { value: "ready", label: "Ready" },
  { value: "stopped", label: "Stopped" },
] as const;

const stateFilter = (state: string) => state !== "attention" && state !== "all" && is("phase", state);

const rowActions = (workload: Workload): ActionList => [
  { label: "View logs", icon: "logs", needs: ["logs", workload], link: workloadLink(workload, { tab: "logs" }) },
  editAction(workload),
  scaleAction(workload),
  restartAction(workload),
  stopAction(workload),
  deleteAction(workload),
];

export function ServicesPage() {
  const search = useSearch({ from: "/shell/services" });
  const setSearch = useSetSearch();
  const scope = useScope();
  const state = selectedOption(STATES, search.state);
  const filter = all(stateFilter(state), is("spec.kind", search.kind), has("workload", search.find));

  const [selected, setSelected] = useState<ReadonlyMap<string, Workload>>(new Map());
  const toggle = (workload: Workload) => {
    const next = new Map(selected);
    if (!next.delete(address(workload))) next.set(address(workload), workload);
    setSelected(next);
  };
  const selectColumn: Column<Workload> = {
    header: "Select",
    hideHeader: true,
    showFrom: "md",
    width: "2.75rem",
    cell: (row) => <input type="checkbox" aria-label={`Select ${address(row)}`} checked={selected.has(address(row))} onChange={() => toggle(row)} className="block size-4" />,
  };

  const empty = filter || state === "attention" ? (
    <EmptyState icon="search" title="No matching workloads" action={<Button onClick={() => setSearch({ state: undefined, kind: undefined, find: undefined })}>Clear filters</Button>} />
  ) : (
    <EmptyState icon="services" title={scope.project ? `No workloads in ${[scope.project, scope.environment].filter(Boolean).join("/")}` : "No workloads yet"} action={<ActionButton action={DEPLOY_ACTION} />} />
  );

  return (
    <>
      <PageHeader title="Services" primary={NEW_ACTION} cli="optimus ps" />
      <div className="mb-4 empty:hidden">
        <HealthUnknown />
      </div>
      <Toolbar>
        <SearchInput label="Search by name" value={search.find} onChange={(find) => setSearch({ find })} />
        <SegmentedControl label="Status" options={STATES} value={state} onChange={(next) => setSearch({ state: next === "all" ? undefined : next })} />
        <Select aria-label="Kind" value={search.kind ?? ""} onChange={(event) => setSearch({ kind: event.target.value || undefined })}>
          <option value="">All kinds</option>
          <option value="service">Services</option>
          <option value="daemon">Daemons</option>
          <option value="job">Jobs</option>
        </Select>
      </Toolbar>
      <Card flush>
        {selected.size > 0 && <BulkActions selected={[...selected.values()]} onClear={() => setSelected(new Map())} />}
        <List<Workload>
          label="Services"
          path="/v1/workloads"
          query={{ ...scope, fields: FIELDS, filter: all(filter, NOT_PIPELINE_JOB), only_problems: state === "attention" || undefined }}
          rowKey={address}
          columns={[selectColumn, ...COLUMNS]}
          rowMenu={{ name: address, actions: rowActions }}
          order={search.order}
          onOrderChange={(order) => setSearch({ order })}
          empty={empty}
        />
      </Card>
    </>
  );
}
