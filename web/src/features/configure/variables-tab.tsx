import type { Secret, Workload } from "../../api/types";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { useRelease } from "../releases/releases";
import { OverrideNote, resetAction } from "./overrides";
import { overridesOf, type Settings } from "./settings";
import { StaleBuild } from "./stale-build";
import { WithSettings } from "./with-settings";
import { addVariableAction, editVariableAction, editVariablesAction, importEnvAction, removeVariableAction, useStoredSecrets } from "./variable-actions";
import { type Variable, variableField, variablesOf } from "./variables";

function SecretValue({ version, secret }: { version?: number; secret?: Secret }) {
  return (
    <>
      <Tag>Secret</Tag> {!!version && <span className="text-xs text-soft">version {version}</span>}
      {!!version && secret && version !== secret.version && <span className="block text-xs text-warn">Restart to use version {secret.version}.</span>}
    </>
  );
}

function Variables({ workload, settings }: { workload: Workload; settings: Settings }) {
  const stored = useStoredSecrets(workload);
  // The settings can belong to a waiting release, whose versions differ from the running ones.
  const versions = useRelease(workload, settings.release)?.secrets;
  const variables = variablesOf(settings.values);
  const overrides = (variable: Variable) => overridesOf(settings, variableField(variable));
  const shown = ({ name, value, secret }: Variable) => {
    if (secret) return <SecretValue version={versions?.[name]} secret={stored.find((candidate) => candidate.name === name)} />;
    return value ? <code className="line-clamp-3 text-xs whitespace-pre-wrap wrap-anywhere">{value}</code> : <span className="text-soft">Empty</span>;
  };
  const columns: Column<Variable>[] = [
    {
      header: "Name",
      cell: (variable) => (
        <>
          <span className="flex min-w-28 flex-wrap items-center gap-x-2">
            <code className="text-xs font-semibold wrap-anywhere">{variable.name}</code>
            {settings.build_variables?.includes(variable.name) && <Tag tone="busy">Build</Tag>}
          </span>
          {overrides(variable).some(({ conflict }) => conflict) && <span className="text-xs text-soft md:hidden">Overridden</span>}
        </>
      ),
    },
    { header: "Value", cell: shown },
    { header: "Source", showFrom: "md", width: "20rem", cell: (variable) => (overrides(variable).length > 0 ? <OverrideNote overrides={overrides(variable)} /> : <span className="text-xs text-soft">Project file</span>) },
  ];
  const actions = (
    <>
      <ActionButton action={importEnvAction(workload)} />
      {variables.length > 0 && <ActionButton action={editVariablesAction(workload)} />}
      <ActionButton action={addVariableAction(workload)} />
    </>
  );
  return (
    <Card flush title="Variables and secrets" description="Passed to every replica. Changes made here survive deploys and pushes." actions={actions}>
      <Table
        label="Variables"
        rows={variables}
        rowKey={variableField}
        columns={columns}
        rowMenu={{ name: ({ name }) => name, actions: (variable) => [editVariableAction(workload, variable.name), ...overrides(variable).map(({ field }) => resetAction(workload, field)), removeVariableAction(workload, variable.name)] }}
        empty={
          <EmptyState icon="key" title="No variables yet">
            Add a variable or a secret, or paste a .env file.
          </EmptyState>
        }
      />
    </Card>
  );
}

export function VariablesTab({ workload }: { workload: Workload }) {
  return (
    <WithSettings workload={workload}>
      {(settings) => (
        <>
          <StaleBuild workload={workload} settings={settings} />
          <Variables workload={workload} settings={settings} />
        </>
      )}
    </WithSettings>
  );
}
