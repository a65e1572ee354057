import { useState } from "react";
import type { Environment, Key, Page, Workload } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { bytes, cores, count, humane, short } from "../../lib/format";
import { ActionButton, ActionMenu } from "../../ui/action";
import { StatusBadge, Tag } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { Select } from "../../ui/form";
import { Icon } from "../../ui/icons";
import { useGet } from "../../ui/query";
import { HEALTH_FIELDS } from "../workloads/health";
import { HealthBadge } from "../workloads/health-badge";
import { EnvironmentTag, isProduction, WorkloadLink } from "../workloads/links";
import { deleteEnvironmentAction, editRulesAction } from "./actions";
import { useStackActions } from "./stack-actions";
import { updateStackAction } from "./update-action";

const isPromotionTarget = ({ name, rules }: Environment) => Boolean(rules.protected) || isProduction(name);

/** Orders environments as releases usually move through them, with production last. */
export const inPromotionOrder = (environments: Environment[]) => environments.toSorted((a, b) => Number(isPromotionTarget(a)) - Number(isPromotionTarget(b)));

/** A project's releases, with a row for each workload and a column for each environment. */
export function Matrix({ project, environments }: { project: string; environments: Environment[] }) {
  const names = [...new Set(environments.flatMap(({ workloads }) => workloads.map(({ name }) => name)))].sort();
  const fields = `${HEALTH_FIELDS},deployment.from_release,deployment.release,deployment.ended_at`;
  const workloads = useGet<Page<Workload>>("/v1/workloads", { project, fields, page_size: 1000 }).data?.items ?? [];
  const details = new Map(workloads.map((item) => [`${item.environment}/${item.workload}`, item]));
  const truncated = environments.some((environment) => environment.workload_count > environment.workloads.length);
  const actions = (
    <>
      {environments.length > 1 && <CompareForm project={project} environments={environments} />}
      <ActionButton action={{ label: "View logs", icon: "logs", needs: ["logs", { project }, { anyPart: true }], link: { to: "/logs", search: { project, environment: undefined } } }} />
    </>
  );
  return (
    <Card flush title={project} actions={actions} footer={truncated && "Only the first 100 workloads of each environment are shown."}>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: A scrollable region must be reachable by keyboard. */}
      <section className="scroll-fade relative overflow-x-auto -outline-offset-2" tabIndex={0} aria-label={`Environments of ${project}`}>
        <table className="w-full table-fixed text-left text-sm" style={{ minWidth: `${6.5 + 8.5 * environments.length}rem` }}>
          <caption className="sr-only">Releases of {project} by environment</caption>
          <thead className="bg-subtle">
            <tr className="align-baseline">
              <th scope="col" className="w-26 px-4 py-2 text-xs font-medium text-soft xl:w-48">
                Workload
              </th>
              {environments.map((environment) => (
                <th key={environment.name} scope="col" className="border-l border-line px-3 md:px-4 py-1.5 font-normal">
                  <EnvironmentHeader environment={environment} />
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {names.map((workload) => (
              <tr key={workload} className="h-11 border-t border-line">
                <th scope="row" className="px-4 py-2 font-medium break-words">
                  {workload}
                </th>
                {environments.map(({ name, workloads: deployed }) => (
                  <td key={name} className="border-l border-line px-3 md:px-4 py-2">
                    <Cell address={{ project, environment: name, workload }} summary={deployed.find((item) => item.name === workload)} workload={details.get(`${name}/${workload}`)} />
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </section>
      {names.length === 0 && <EmptyState title="No workloads yet" />}
    </Card>
  );
}

function Cell({ address, summary, workload }: { address: Key; summary?: Environment["workloads"][number]; workload?: Workload }) {
  if (!summary) return <span className="text-soft">Not deployed</span>;
  const { release, replicas_ready, replicas_desired, promoted_from, held, stopped } = summary;
  const deployment = workload?.deployment;
  // During a rollout, replicas of two releases are running.
  const previous = deployment && !deployment.ended_at && deployment.release === release && deployment.from_release !== release && deployment.from_release;
  return (
    <>
      <div className="flex flex-wrap items-center gap-x-3 gap-y-1">
        <WorkloadLink workload={address}>Release {previous ? `${previous} → ${release}` : release}</WorkloadLink>
        {replicas_desired > 0 && !stopped && <span className="text-soft">{`${replicas_ready}/${replicas_desired} ready`}</span>}
        <span className="lg:ml-auto">{workload ? <HealthBadge workload={workload} /> : stopped && <StatusBadge status="stopped" />}</span>
      </div>
      {promoted_from && <p className="text-xs text-soft">{`Promoted from ${promoted_from.environment}, release ${promoted_from.release}`}</p>}
      {held && (
        <p className="text-xs text-warn first-letter:uppercase">
          <Message>{held.message}</Message>
        </p>
      )}
    </>
  );
}

function describeRules({ defaults = {}, maximum = {}, windows = [], frozen }: Environment["rules"]) {
  const because = (why?: string | null) => (why ? ` (${why})` : "");
  return [
    defaults.cpu != null && `Default CPU ${defaults.cpu_request ? `${defaults.cpu_request} to ` : ""}${cores(defaults.cpu)}`,
    defaults.memory_limit != null && `Default memory ${bytes(defaults.memory_limit)}`,
    maximum.cpu != null && `Max ${cores(maximum.cpu)} per replica`,
    maximum.memory != null && `Max ${bytes(maximum.memory)} per replica`,
    maximum.copies != null && `Max ${count(maximum.copies, "replica", "replicas")}`,
    ...windows.map(({ cron, duration, why }) => `Freeze at ${cron} for ${duration}${because(why)}`),
    frozen && `Frozen until ${short(frozen.until)}${because(frozen.why)}`,
  ];
}

function EnvironmentHeader({ environment }: { environment: Environment }) {
  const { project, name, rules, frozen } = environment;
  const stackActions = useStackActions(environment);
  const notes = [rules.description, ...describeRules(rules)].filter(Boolean).join(" · ");
  return (
    <>
      <div className="flex flex-wrap items-center gap-2">
        <EnvironmentTag name={name} />
        {rules.protected && <Tag>Protected</Tag>}
        {rules.require_login && <Tag>Login required</Tag>}
        {frozen && <StatusBadge status="frozen" tone="warn" title={humane(frozen.message)} />}
        <span className="-mr-2 ml-auto">
          <ActionMenu label={`Actions for ${project}/${name}`} actions={[{ label: "View logs", icon: "logs", needs: ["logs", { project, environment: name }], link: { to: "/logs", search: { project, environment: name } } }, editRulesAction(environment), updateStackAction(project, name), ...stackActions, deleteEnvironmentAction(environment)]} button={{ variant: "ghost", size: "sm" }} />
        </span>
      </div>
      {notes && <p className="pb-1 text-xs break-words text-soft">{notes}</p>}
    </>
  );
}

function CompareForm({ project, environments }: { project: string; environments: Environment[] }) {
  const setSearch = useSetSearch();
  const [from, setFrom] = useState(environments.at(-2)?.name);
  const [to, setTo] = useState(environments.at(-1)?.name);
  const options = environments.map(({ name }) => <option key={name}>{name}</option>);
  return (
    <>
      <Select aria-label={`Source environment of ${project}`} value={from} onChange={(event) => setFrom(event.target.value)}>
        {options}
      </Select>
      <Icon name="arrow" className="size-4 text-soft" />
      <Select aria-label={`Target environment of ${project}`} value={to} onChange={(event) => setTo(event.target.value)}>
        {options}
      </Select>
      <Button disabledReason={from === to && "Select two different environments"} onClick={() => setSearch({ project, from, to })}>
        Compare and promote
      </Button>
    </>
  );
}
