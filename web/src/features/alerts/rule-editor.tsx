import { useState } from "react";
import { address, nodePath, workloadPath } from "../../api/client";
import type { AlertCondition, AlertRule, AlertRuleSpec, AlertScope, AlertSeverity, Gauge, GaugeInfo, GaugeUnit, Key, Page } from "../../api/types";
import { is } from "../../lib/filter";
import { Banner } from "../../ui/banner";
import { CodeBlock } from "../../ui/code";
import { Disclosure, Field, Input, PATTERNS, Select } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { findGauge, SeverityOptions, useGauges } from "./parts";
import { CONDITIONS, DEFAULT_WINDOW, projectFileLine, ruleKey } from "./rules";
import { NameOptions, ScopeFields } from "./scope-fields";
import { type ChartRange, ChartRangePicker, ThresholdChart } from "./threshold-chart";

export type RuleDraft = Omit<AlertRule, "source">;

/** The unit in which a threshold is typed, and its size in the API's unit. */
const INPUT_UNITS: Record<GaugeUnit, { label: string; size: number }> = {
  millicores: { label: " (millicores)", size: 1 },
  bytes: { label: " (MiB)", size: 2 ** 20 },
  percent: { label: " (%)", size: 1 },
  count: { label: "", size: 1 },
  per_second: { label: " (per second)", size: 1 },
  milliseconds: { label: " (ms)", size: 1 },
};
/** The number of workloads or nodes that can be previewed. */
const MAX_SUBJECTS = 100;
/** The choice of a log search among the metrics and conditions. */
const SEARCH = "search";
const GRID = "grid grid-cols-1 gap-4 sm:grid-cols-3";

/** Draws the threshold over the history of one of the scope's workloads or nodes. */
function Preview({ scope, metric, threshold }: { scope: AlertScope; metric: Gauge; threshold?: number }) {
  const [selected, setSelected] = useState<string>();
  const [range, setRange] = useState<ChartRange>("1h");
  const { project, environment, workload } = scope;
  const query = scope.nodes ? { fields: "name" } : { project, environment, filter: is("workload", workload ?? undefined), fields: "project,environment,workload" };
  const list = useGet<Page<Key & { name: string }>>(scope.nodes ? "/v1/nodes" : "/v1/workloads", { ...query, page_size: MAX_SUBJECTS });
  return (
    <section aria-label="Preview" className="rounded-lg border border-line p-3">
      <Loaded of={list}>
        {({ items }) => {
          const subjects = items.map((item) => (scope.nodes ? { name: item.name, path: nodePath(item.name) } : { name: address(item), path: workloadPath(item) }));
          const subject = subjects.find(({ name }) => name === selected) ?? subjects[0];
          if (!subject) return <p className="text-sm text-soft">There is nothing in this scope to preview yet.</p>;
          return (
            <>
              <div className="mb-3 flex flex-wrap items-center justify-between gap-2">
                <Select aria-label={scope.nodes ? "Previewed node" : "Previewed workload"} value={subject.name} onChange={({ target }) => setSelected(target.value)}>
                  <NameOptions names={subjects.map(({ name }) => name)} />
                </Select>
                <ChartRangePicker range={range} onChange={setRange} />
              </div>
              <ThresholdChart path={subject.path} metric={metric} threshold={threshold} range={range} />
            </>
          );
        }}
      </Loaded>
    </section>
  );
}

/** Warns that saving will replace a rule, because the API does not distinguish creating from changing. */
function ReplaceWarning({ name, scope }: Pick<AlertRule, "name" | "scope">) {
  const rules = useGet<Page<AlertRule>>(name ? "/v1/alert-rules" : undefined, { project: scope.project, environment: scope.environment, filter: is("name", name) }).data?.items;
  const key = ruleKey({ name, scope });
  return rules?.some((rule) => ruleKey(rule) === key) ? <Banner tone="warn">This will replace the existing rule {key}.</Banner> : null;
}

interface RuleEditorProps {
  initial: RuleDraft;
  /** Fixes the name and scope, to change an existing rule. */
  isEditing?: boolean;
}

function RuleFields({ initial, isEditing, gauges }: RuleEditorProps & { gauges: GaugeInfo[] }) {
  const inputUnit = (metric?: Gauge | null) => INPUT_UNITS[findGauge(gauges, metric)?.unit ?? "count"];
  const [scope, setScope] = useState(initial.scope);
  const [values, setValues] = useState(() => {
    const { metric, condition, search, window, above, below, severity = "warning", next_step } = initial.spec;
    const threshold = above ?? below;
    const text = threshold == null ? "" : String(threshold / inputUnit(metric).size);
    return { name: initial.name, signal: metric ?? condition ?? (search ? SEARCH : ""), search: search ?? "", window: window ?? DEFAULT_WINDOW, side: below == null ? "above" : "below", threshold: text, duration: initial.spec.for ?? "0s", severity, nextStep: next_step ?? "" };
  });
  const bind = (field: keyof typeof values) => ({ value: values[field], onChange: ({ target }: { target: { value: string } }) => setValues({ ...values, [field]: target.value }) });

  const kind = scope.nodes ? "nodes" : "workloads";
  const metrics = gauges.filter((gauge) => gauge[kind]);
  const conditions = (Object.keys(CONDITIONS) as AlertCondition[]).filter((name) => [kind, "both"].includes(CONDITIONS[name].of));
  const gauge = metrics.find(({ metric }) => metric === values.signal);
  const condition = conditions.find((name) => name === values.signal);
  const isSearch = values.signal === SEARCH && !scope.nodes;
  const unit = inputUnit(gauge?.metric);
  const threshold = (gauge || isSearch) && values.threshold ? Number(values.threshold) * unit.size : undefined;
  const spec: AlertRuleSpec = {
    metric: gauge?.metric,
    [isSearch ? "above" : values.side]: threshold,
    condition,
    ...(isSearch && { search: values.search, window: values.window }),
    for: values.duration,
    severity: values.severity as AlertSeverity,
    next_step: values.nextStep.trim() || undefined,
    disabled: initial.spec.disabled,
  };
  const draft: RuleDraft = { name: values.name, scope, spec };
  return (
    <>
      <input type="hidden" name="rule" value={JSON.stringify(draft)} />
      {!isEditing && (
        <div className="grid grid-cols-1 gap-4 sm:auto-cols-fr sm:grid-flow-col sm:grid-cols-none">
          <Field label="Name">
            <Input required readOnly={!!initial.name} pattern={PATTERNS.name} placeholder="high-cpu" title="Lowercase letters, digits and hyphens" {...bind("name")} />
          </Field>
          <ScopeFields scope={scope} onChange={setScope} everything="All workloads" />
        </div>
      )}
      {!isEditing && <ReplaceWarning name={values.name} scope={scope} />}
      <div>
        <div className={GRID}>
          <Field label="Metric or condition">
            <Select required onChange={({ target }) => setValues({ ...values, signal: target.value, ...(target.value === SEARCH && { threshold: "", duration: "0s" }) })} value={gauge?.metric ?? condition ?? (isSearch ? SEARCH : "")}>
              {!gauge && !condition && !isSearch && <option value="">Select one</option>}
              <optgroup label="Metrics">
                <NameOptions names={metrics.map(({ metric }) => metric)} />
              </optgroup>
              <optgroup label="Conditions">
                {conditions.map((name) => (
                  <option key={name} value={name}>
                    {CONDITIONS[name].label}
                  </option>
                ))}
              </optgroup>
              {!scope.nodes && (
                <optgroup label="Logs">
                  <option value={SEARCH}>Log lines match a query</option>
                </optgroup>
              )}
            </Select>
          </Field>
          {isSearch && (
            <>
              <Field label="Threshold (lines)" hint="Fires above this number.">
                <Input type="number" min={0} step={1} placeholder="0" {...bind("threshold")} />
              </Field>
              <Field label="Window" hint="From 30s to 1h.">
                <Input required pattern={PATTERNS.duration} {...bind("window")} />
              </Field>
            </>
          )}
          {gauge && (
            <>
              <Field label="Comparison">
                <Select {...bind("side")}>
                  <option value="above">Above</option>
                  <option value="below">Below</option>
                </Select>
              </Field>
              <Field label={`Threshold${unit.label}`}>
                <Input type="number" required min={0} step="any" {...bind("threshold")} />
              </Field>
            </>
          )}
        </div>
        {gauge && <p className="mt-1.5 text-xs text-soft">{gauge.description}</p>}
      </div>
      {isSearch && (
        <Field label="Query" hint="Searches each workload's output and access log. Needs the logs permission.">
          <Input required maxLength={500} placeholder="@level:error" {...bind("search")} />
        </Field>
      )}
      {gauge && <Preview scope={scope} metric={gauge.metric} threshold={threshold} />}
      <div className={GRID}>
        <Field label="Duration" hint="Pending time before firing, up to 24h.">
          <Input required pattern={PATTERNS.duration} {...bind("duration")} />
        </Field>
        <Field label="Severity">
          <Select {...bind("severity")}>
            <SeverityOptions />
          </Select>
        </Field>
        <Field label="Next step (optional)" hint="An instruction or a runbook URL.">
          <Input maxLength={500} {...bind("nextStep")} />
        </Field>
      </div>
      {!scope.nodes && (
        <Disclosure summary="Copy as project file line">
          <p className="text-sm text-soft">To keep the rule with a workload's code instead, add this line to the workload in optimus.toml and deploy it.</p>
          <CodeBlock label="project file line">{projectFileLine(values.name || "NAME", spec, gauge?.unit)}</CodeBlock>
        </Disclosure>
      )}
    </>
  );
}

/** The fields of a rule. The form field `rule` holds the resulting `RuleDraft` as JSON. */
export function RuleEditor(props: RuleEditorProps) {
  return <Loaded of={useGauges()}>{({ items }) => <RuleFields {...props} gauges={items} />}</Loaded>;
}
