import { useSearch } from "@tanstack/react-router";
import type { Secret } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { has } from "../../lib/filter";
import { Tag } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { Code } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { NameCell, ScopeLabel, WorkloadLink } from "../workloads/links";
import { addSecretAction, deleteSecretAction, secretAddress, updateSecretAction } from "./actions";

/** Lists the workloads that use a secret, and marks those that do not have its latest version. */
function Readers({ secret }: { secret: Secret }) {
  const backups = secret.backups?.length ? <span key="/backups">Backups of {secret.backups.join(", ")}</span> : undefined;
  if (secret.readers.length === 0) return backups ?? <span className="text-soft">Unused</span>;
  const readers = secret.readers.map(({ workload, version }) => (
    <span key={workload} className="mr-3">
      <WorkloadLink workload={{ ...secret, workload }} /> {version !== secret.version && <Tag tone="warn">{version ? `Still on v${version}` : "Waiting for a value"}</Tag>}
    </span>
  ));
  return [...readers, backups];
}

const COLUMNS: Column<Secret>[] = [
  {
    header: "Name",
    sortBy: "name",
    cell: (secret) => (
      <NameCell scope={secret}>
        <code className="font-medium">{secret.name}</code>
      </NameCell>
    ),
  },
  { header: "Environment", showFrom: "md", cell: (secret) => <ScopeLabel scope={secret} /> },
  { header: "Used by", showFrom: "md", cell: (secret) => <Readers secret={secret} /> },
  { header: "Version", sortBy: "version", align: "right", width: "5.5rem", cell: (secret) => `v${secret.version}` },
  { header: "Updated", showFrom: "md", align: "right", width: "7.5rem", cell: (secret) => <Time at={secret.versions.at(-1)?.created_at ?? secret.created_at} /> },
];

export function SecretsPage() {
  const { find, order } = useSearch({ from: "/shell/secrets" });
  const setSearch = useSetSearch();
  const scope = useScope();
  const empty = find ? (
    <EmptyState icon="search" title="No matching secrets" action={<Button onClick={() => setSearch({ find: undefined })}>Clear search</Button>} />
  ) : (
    <EmptyState icon="secrets" title="No secrets yet">
      <p>
        Add a secret on a service's Variables tab, or add it here and list its name under <Code>secrets</Code> in the project file.
      </p>
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Secrets" description="Values are passed to replicas and are never displayed." primary={addSecretAction(scope)} cli="optimus secret ls" />
      <Toolbar>
        <SearchInput label="Search by name" value={find} onChange={(next) => setSearch({ find: next })} />
      </Toolbar>
      <Card flush>
        <List<Secret>
          label="Secrets"
          path="/v1/secrets"
          query={{ ...scope, filter: has("name", find) }}
          rowKey={secretAddress}
          columns={COLUMNS}
          rowMenu={{ name: secretAddress, actions: (secret) => [updateSecretAction(secret), deleteSecretAction(secret)] }}
          order={order}
          onOrderChange={(next) => setSearch({ order: next })}
          empty={empty}
        />
      </Card>
    </>
  );
}
