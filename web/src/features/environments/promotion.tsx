import { useQuery } from "@tanstack/react-query";
import { useEffect, useRef } from "react";
import { optimus } from "../../api/client";
import { dryRun } from "../../api/dry-run";
import { useMay } from "../../api/me";
import type { EnvironmentDiff, PromoteAnswer, PromoteRequest } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { count } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { ConfirmName } from "../../ui/form";
import { Text } from "../../ui/prose";
import { Loaded, useGet } from "../../ui/query";
import { Warnings } from "../configure/preview";
import { WorkloadPlan } from "../deploy/plan";
import { ReleaseChanges } from "../deployments/change-table";
import { AllLosses, KeptOverrides } from "../deployments/report";
import { environmentPath } from "./actions";

function Differences({ project, from, to, diff }: { project: string; from: string; to: string; diff: EnvironmentDiff }) {
  const different = diff.workloads.filter((workload) => workload.changes.length > 0 || !workload.from || !workload.to);
  if (different.length === 0) return <EmptyState title="No differences" />;
  return (
    <section aria-label="Differences" className="divide-y divide-line">
      {different.map(({ name, from: source, to: target }) => (
        <div key={name}>
          <h3 className="px-4 py-2.5 text-sm font-semibold">{source && target ? `Current differences in ${name}` : `${name} is deployed only in ${source ? from : to}`}</h3>
          {source && target && <ReleaseChanges workload={{ project, environment: to, workload: name }} fromEnvironment={from} from={source.release} to={target.release} />}
        </div>
      ))}
    </section>
  );
}

/** Compares two environments and promotes the releases of one to the other. */
export function Promotion({ project, from, to }: { project: string; from: string; to: string }) {
  const setSearch = useSetSearch();
  const container = useRef<HTMLDivElement>(null);
  useEffect(() => void container.current?.scrollIntoView({ block: "nearest" }), []);
  const diff = useGet<EnvironmentDiff>(`${environmentPath(project, from)}/diff`, { to });
  const path = `${environmentPath(project, to)}:promote`;
  const preview = useQuery({
    queryKey: [path, from],
    // A refusal that `force` avoids is about a rejected or failing release.
    queryFn: ({ signal }) => dryRun<PromoteRequest, PromoteAnswer>(path, { from }, { from, force: true }, signal),
    enabled: useMay(["deploy", { project, environment: to }]),
  });
  const { response, refusal } = preview.data ?? {};
  const plan = response?.plan;
  const planned = (plan?.workloads ?? []).filter(({ action }) => action !== "unchanged");
  const changed = planned.map(({ workload }) => workload);
  const missingSecrets = (diff.data?.secrets ?? []).filter((secret) => secret.to == null).map(({ name }) => name);
  const warnings = (response?.warnings ?? []).filter((warning) => warning !== refusal?.message);
  if (missingSecrets.length > 0) warnings.push(`Secrets missing in ${to}: ${missingSecrets.join(", ")}. Workloads that use them cannot be promoted until they are set.`);

  const promote = (force?: true): Action => ({
    label: force ? "Promote anyway" : `Promote to ${to}`,
    danger: force,
    title: `Promote ${project}/${from} to ${to}`,
    needs: ["deploy", { project, environment: to }],
    disabledReason: ((preview.isError || (!!refusal && !force)) && "The server would refuse this promotion") || (!plan && "The plan is loading") || (changed.length === 0 && `${to} is up to date`),
    dialog: (
      <>
        <p>
          This will deploy {count(changed.length, "workload", "workloads")} from {from} to {to}: <b>{changed.join(", ")}</b>.
        </p>
        {force && <Warnings warnings={response?.warnings} />}
        <AllLosses reports={plan?.reports} />
        <ConfirmName name={to} />
      </>
    ),
    request: () => ({ path, body: { from, if_plan: plan?.digest, force }, cli: optimus("promote", ["--from", from], ["--to", to], ["--project", project], force && "--force") }),
    success: `Promoting ${from} to ${to}.`,
  });
  const actions = (
    <>
      <ActionButton action={promote()} variant="primary" />
      <Button variant="ghost" icon="close" aria-label="Close comparison" onClick={() => setSearch({ from: undefined, to: undefined })} />
    </>
  );
  const summary = plan && !refusal && (changed.length > 0 ? `Will deploy ${changed.join(", ")}.` : `${to} is up to date.`);
  return (
    <div ref={container}>
      <Card flush title={`Promotion from ${from} to ${to}`} description={summary} actions={actions}>
        {preview.isError && <ErrorBanner error={preview.error} onRetry={() => void preview.refetch()} className="m-4" />}
        {refusal && (
          <Banner tone="bad" role="alert" title={`A release in ${from} does not work`} actions={<ActionButton action={promote(true)} />} className="m-4">
            <Text>{refusal.message}</Text>
          </Banner>
        )}
        {warnings.map((warning) => (
          <Banner key={warning} tone="warn" className="m-4">
            <Message>{warning}</Message>
          </Banner>
        ))}
        <div className="space-y-5 border-b border-line p-4 empty:hidden">
          {planned.map((workload) => (
            <WorkloadPlan key={workload.workload} plan={workload} report={plan?.reports?.[workload.workload]} />
          ))}
          <KeptOverrides reports={plan?.reports} />
        </div>
        <Loaded of={diff} lines={6}>
          {(loaded) => <Differences project={project} from={from} to={to} diff={loaded} />}
        </Loaded>
      </Card>
    </div>
  );
}
