import { optimus } from "../../api/client";
import type { Place, Quota } from "../../api/types";
import { useScope } from "../../app/scope";
import { bytes, cores, outOf } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Field, formText, Input, optionalText } from "../../ui/form";
import { Meter } from "../../ui/meter";
import { List } from "../../ui/virtual-list";
import { EnvironmentTag, scopeText } from "../workloads/links";

const GIB = 1024 ** 3;

const LIMITS = [
  { key: "cpu", label: "CPU (cores)", flag: "--cpu", unit: 1, step: "any" },
  { key: "memory", label: "Memory (GiB)", flag: "--memory", unit: GIB, step: "any" },
  { key: "disk", label: "Disk (GiB)", flag: "--disk", unit: GIB, step: "any" },
  { key: "copies", label: "Replicas", flag: "--replicas", unit: 1, step: 1 },
  { key: "devices", label: "Devices", flag: "--devices", unit: 1, step: 1 },
] as const;

const quotaPath = ({ project, environment }: Place) => `/v1/projects/${encodeURIComponent(project ?? "")}${environment ? `/envs/${encodeURIComponent(environment)}` : ""}/quota`;

/** Edits the quota of `scope` if `limits` is given, and otherwise creates a quota. */
export function setQuotaAction(scope: Place, limits?: Quota["limits"]): Action {
  return {
    label: limits ? "Edit quota" : "Create quota",
    title: limits ? `Edit quota of ${scopeText(scope)}` : "Create quota",
    submitLabel: "Save quota",
    icon: limits ? "edit" : "plus",
    needs: ["quotas:admin"],
    dialog: (
      <>
        <div className="grid grid-cols-2 gap-3">
          <Field label="Project">
            <Input name="project" required defaultValue={scope.project ?? ""} readOnly={!!limits} />
          </Field>
          <Field label="Environment (optional)">
            <Input name="environment" placeholder="All environments" defaultValue={scope.environment ?? ""} readOnly={!!limits} />
          </Field>
        </div>
        <div className="grid grid-cols-2 gap-3 sm:grid-cols-3">
          {LIMITS.map(({ key, label, unit, step }) => (
            <Field key={key} label={label}>
              <Input name={key} type="number" min={0} step={step} placeholder="Unlimited" defaultValue={limits?.[key] == null ? "" : limits[key] / unit} />
            </Field>
          ))}
        </div>
        <p className="text-soft">Replicas that are already running will not be stopped.</p>
      </>
    ),
    request: (form) => {
      const target = { project: formText(form, "project") || "PROJECT", environment: optionalText(form, "environment") };
      const given = LIMITS.filter(({ key }) => formText(form, key)).map((limit) => ({ ...limit, value: Number(formText(form, limit.key)) }));
      return {
        method: "PUT",
        path: quotaPath(target),
        body: Object.fromEntries(given.map(({ key, unit, value }) => [key, unit === GIB ? Math.round(value * GIB) : value])),
        cli: optimus("quota", "set", scopeText(target), ...given.flatMap(({ flag, unit, value }) => [flag, unit === GIB ? `${value}G` : value])),
      };
    },
    success: "Quota saved.",
  };
}

const deleteAction = (quota: Quota): Action => ({
  label: "Delete quota",
  title: `Delete quota of ${scopeText(quota)}`,
  icon: "trash",
  danger: true,
  needs: ["quotas:admin"],
  dialog: <p>This quota will no longer limit the reservations of {scopeText(quota)}.</p>,
  request: () => ({ method: "DELETE", path: quotaPath(quota), cli: optimus("quota", "rm", scopeText(quota)) }),
  success: "Quota deleted.",
});

function QuotaUsage({ quota, resource, format = String }: { quota: Quota; resource: (typeof LIMITS)[number]["key"]; format?: (value: number) => string }) {
  const [used, limit] = [quota.used[resource === "copies" ? "replicas" : resource], quota.limits[resource]];
  if (limit == null) return <span className="text-soft">Unlimited</span>;
  const label = outOf(used, limit, format);
  return (
    <div className="text-xs">
      <div className={`truncate ${used > limit ? "font-medium text-bad" : ""}`}>{label}</div>
      <Meter value={limit > 0 ? used / limit : Math.sign(used)} label={label} />
    </div>
  );
}

const COLUMNS: Column<Quota>[] = [
  {
    header: "Scope",
    cell: ({ project, environment }) => (
      <>
        <span className="font-medium">{project}</span> {environment ? <EnvironmentTag name={environment} /> : <span className="text-soft">all environments</span>}
      </>
    ),
  },
  { header: "CPU", cell: (quota) => <QuotaUsage quota={quota} resource="cpu" format={cores} /> },
  { header: "Memory", showFrom: "md", cell: (quota) => <QuotaUsage quota={quota} resource="memory" format={bytes} /> },
  { header: "Replicas", showFrom: "md", cell: (quota) => <QuotaUsage quota={quota} resource="copies" /> },
  { header: "Disk", showFrom: "xl", cell: (quota) => <QuotaUsage quota={quota} resource="disk" format={bytes} /> },
  { header: "Devices", showFrom: "xl", cell: (quota) => <QuotaUsage quota={quota} resource="devices" /> },
];

export function Quotas() {
  const scope = useScope();
  return (
    <Card flush>
      <List<Quota>
        label="Quotas"
        path="/v1/quotas"
        // A project's own quota also applies to the selected environment, so the environment is not a filter.
        query={{ project: scope.project }}
        rowKey={scopeText}
        columns={COLUMNS}
        rowMenu={{ name: scopeText, actions: (quota) => [setQuotaAction(quota, quota.limits), deleteAction(quota)] }}
        empty={
          <EmptyState icon="resources" title={scope.project ? `No quotas in ${scope.project}` : "No quotas yet"} action={<ActionButton action={{ ...setQuotaAction(scope), label: "Create the first quota" }} />}>
            A quota limits the CPU, memory, disk and replicas that a project or an environment can reserve.
          </EmptyState>
        }
      />
    </Card>
  );
}
