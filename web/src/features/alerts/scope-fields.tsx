import type { Needs } from "../../api/me";
import type { AlertScope, Key, Page, Project } from "../../api/types";
import { Field, Select } from "../../ui/form";
import { useGet } from "../../ui/query";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";

/** The API's largest page. */
export const PAGE_MAX = 1000;
/** The value of the option for nodes. No project can have this name. */
const NODES = ":nodes";

/** The permission to change the rules, silences and alerts of a scope. */
export const changeNeeds = ({ nodes, project, environment }: AlertScope): Needs => (nodes ? ["nodes:admin"] : ["deploy", { project, environment }]);

/** Options for names. The selected name is included even if it is not listed. */
export function NameOptions({ names = [], selected }: { names?: string[]; selected?: string | null }) {
  return [...new Set([...names, ...(selected ? [selected] : [])])].map((name) => <option key={name}>{name}</option>);
}

interface ScopeFieldsProps {
  scope: AlertScope;
  onChange: (scope: AlertScope) => void;
  /** The label of the empty scope. */
  everything: string;
}

/** Selects the nodes, or a project, environment and workload. Place it in a grid. */
export function ScopeFields({ scope, onChange, everything }: ScopeFieldsProps) {
  const { project, environment, workload } = scope;
  const projects = useGet<Page<Project>>("/v1/projects", { page_size: PAGE_MAX, fields: "name,environments" }).data?.items;
  const workloads = useGet<Page<Key>>(environment ? "/v1/workloads" : undefined, { project, environment, filter: NOT_PIPELINE_JOB, page_size: PAGE_MAX, fields: "workload" }).data?.items;
  return (
    <>
      <Field label="Applies to">
        <Select value={scope.nodes ? NODES : (project ?? "")} onChange={({ target: { value } }) => onChange(value === NODES ? { nodes: true } : { project: value || undefined })}>
          <option value="">{everything}</option>
          <option value={NODES}>Nodes and control plane</option>
          <optgroup label="Projects">
            <NameOptions names={projects?.map(({ name }) => name)} selected={project} />
          </optgroup>
        </Select>
      </Field>
      {project && (
        <Field label="Environment">
          <Select value={environment ?? ""} onChange={({ target }) => onChange({ project, environment: target.value || undefined })}>
            <option value="">All environments</option>
            <NameOptions names={projects?.find(({ name }) => name === project)?.environments} selected={environment} />
          </Select>
        </Field>
      )}
      {environment && (
        <Field label="Workload">
          <Select value={workload ?? ""} onChange={({ target }) => onChange({ project, environment, workload: target.value || undefined })}>
            <option value="">All workloads</option>
            <NameOptions names={workloads?.map((key) => key.workload)} selected={workload} />
          </Select>
        </Field>
      )}
    </>
  );
}
