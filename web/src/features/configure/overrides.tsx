/** The settings that were made outside the project file. */
import type { Key, Override } from "../../api/types";
import { person } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import { CodeBlock } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Disclosure } from "../../ui/form";
import { Time } from "../../ui/time";
import { FieldName, Value } from "../deployments/change-table";
import { confirmAction } from "./form";
import type { Settings } from "./settings";

export const resetAction = (workload: Key, field: string) =>
  confirmAction(workload, { label: "Reset override", icon: "rollback" }, `This will return ${field} to its value in the project file, or remove it if the file has none.`, { reset: [field] });

const resetAllAction = (workload: Key) =>
  confirmAction(workload, { label: "Reset all settings", danger: true }, `This will return every setting of ${workload.workload} to its value in the project file, or to its default.`, { reset_all: true });

function Author({ override: { author, at } }: { override: Override }) {
  return (
    <span className="text-xs text-soft">
      by {person(author)}, <Time at={at} />
    </span>
  );
}

/** Names the author of a value's latest override. Only a value that differs from one in the project file is marked. */
export function OverrideNote({ overrides }: { overrides: Override[] }) {
  const [latest] = [...overrides].sort((a, b) => Date.parse(b.at) - Date.parse(a.at));
  if (!latest) return null;
  return (
    <span className="inline-block">
      {overrides.some(({ conflict }) => conflict) ? <Tag tone="accent">Overridden</Tag> : <span className="text-xs text-soft">Set</span>} <Author override={latest} />
    </span>
  );
}

const COLUMNS: Column<Override>[] = [
  {
    header: "Field",
    cell: (override) => (
      <div className="grid min-w-28">
        <FieldName field={override.field} />
        <Author override={override} />
      </div>
    ),
  },
  { header: "Value", cell: ({ value }) => <Value value={value} /> },
  { header: "Project file", showFrom: "md", cell: ({ file_value }) => <Value value={file_value} /> },
];

export function OverridesCard({ workload, settings: { overrides, overrides_toml } }: { workload: Key; settings: Settings }) {
  const exists = overrides.length > 0;
  const hasConflict = overrides.some(({ conflict }) => conflict);
  const toml = (
    <Disclosure summary="Copy as TOML" className="w-full">
      <CodeBlock label="overrides as TOML">{overrides_toml}</CodeBlock>
    </Disclosure>
  );
  return (
    <Card flush title={hasConflict ? "Overrides" : "Saved settings"} description={`Each survives deploys, pushes and promotions${hasConflict ? " until the project file changes that field" : ""}.`} actions={exists && <ActionButton action={resetAllAction(workload)} />} footer={exists && toml}>
      <Table
        label={hasConflict ? "Overrides" : "Saved settings"}
        rows={overrides}
        rowKey={({ field }) => field}
        columns={hasConflict ? COLUMNS : COLUMNS.slice(0, -1)}
        rowMenu={{ name: ({ field }) => field, actions: ({ field }) => [resetAction(workload, field)] }}
        empty={<EmptyState title="No saved settings">Settings that you change in the console will be listed here.</EmptyState>}
      />
    </Card>
  );
}
