import { useSearch } from "@tanstack/react-router";
import { useScope, useSetSearch } from "../../app/scope";
import { all, among, any, is } from "../../lib/filter";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { SegmentedControl, selectedOption, Tabs } from "../../ui/tabs";
import { BuildList } from "../builds/build-list";
import { ChangeList } from "../changes/change-list";
import { NEW_ACTION } from "../new/sources";
import { DeploymentList, NO_DEPLOYMENTS } from "./deployment-list";

const CHANGES_PER_BATCH = 25;

const TABS = [
  { value: "changes", label: "Changes" },
  { value: "deployments", label: "Deployments" },
  { value: "builds", label: "Builds" },
] as const;

const STATES = [
  { value: "all", label: "All" },
  { value: "running", label: "In progress" },
  { value: "done", label: "Done" },
  { value: "failed", label: "Failed" },
] as const;

const FILTERS = { all: undefined, running: "NOT ended_at:*", done: is("phase", "done"), failed: any(is("phase", "failed"), is("phase", "rolled_back")) };

export function DeploymentsPage() {
  const search = useSearch({ from: "/shell/deployments" });
  const setSearch = useSetSearch();
  const scope = useScope();
  // Only the list of deployments has filters.
  const tab = selectedOption(TABS, search.tab ?? ((search.state ?? search.workload ?? search.find) && "deployments"));
  return (
    <>
      <PageHeader title="Deployments" primary={NEW_ACTION} cli={`optimus ${tab === "changes" ? "history" : tab}`} />
      <Tabs label="Sections" options={TABS} value={tab} onChange={(next) => setSearch({ tab: next })}>
        {tab === "changes" && (
          <Card flush>
            <ChangeList label="Changes" scope={scope} size={CHANGES_PER_BATCH} isExtensible empty={NO_DEPLOYMENTS} />
          </Card>
        )}
        {tab === "deployments" && <History />}
        {tab === "builds" && <BuildList />}
      </Tabs>
    </>
  );
}

function History() {
  const { workload, find, ...search } = useSearch({ from: "/shell/deployments" });
  const setSearch = useSetSearch();
  const scope = useScope();
  const state = selectedOption(STATES, search.state);
  const filter = all(FILTERS[state], among(["workload", "triggered_by", "commit.author"], find));
  const clear = <Button onClick={() => setSearch({ tab: "deployments", state: undefined, workload: undefined, find: undefined })}>Clear filters</Button>;
  return (
    <>
      <Toolbar>
        <SearchInput label="Search by workload or user" value={find} onChange={(next) => setSearch({ tab: "deployments", find: next })} />
        <SegmentedControl label="Status" options={STATES} value={state} onChange={(next) => setSearch({ tab: "deployments", state: next === "all" ? undefined : next })} />
        {workload && (
          <Button icon="close" onClick={() => setSearch({ tab: "deployments", workload: undefined })}>
            Workload: {workload}
          </Button>
        )}
      </Toolbar>
      <Card flush>
        <DeploymentList query={{ ...scope, workload, filter }} empty={(filter || workload) && <EmptyState icon="search" title="No matching deployments" action={clear} />} />
      </Card>
    </>
  );
}
