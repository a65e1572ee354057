/** Shows what a change of settings will do. */
import type { ReactNode } from "react";
import type { Environment } from "../../api/types";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { Text } from "../../ui/prose";
import { useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { PlannedChanges, WorkloadPlan } from "../deploy/plan";
import { ReleaseChanges } from "../deployments/change-table";
import { DnsRecords } from "../domains/dns-records";
import { environmentPath } from "../environments/actions";
import type { Edit, PreviewState } from "./use-settings";
import { withSecretChanges } from "./variables";

export function Conflict({ edit: { workload, base, latest, reload }, children }: { edit: Edit; children: ReactNode }) {
  return (
    <div className="space-y-3">
      <Banner tone="warn" role="alert" title={`${workload.workload} changed while you were editing`} actions={<Button onClick={reload}>Load current settings</Button>}>
        {children}
      </Banner>
      {base.release !== latest.release && (
        <div className="overflow-clip rounded-md border border-line">
          <ReleaseChanges workload={workload} from={base.release} to={latest.release} />
        </div>
      )}
    </div>
  );
}

export function Warnings({ warnings = [] }: { warnings?: string[] }) {
  return [...new Set(warnings)].map((warning) => (
    <Banner key={warning} tone="warn">
      <Text>{warning}</Text>
    </Banner>
  ));
}

/** `stored` names the secrets that will be stored before the change, which the dry run cannot know. */
export function Preview({ edit: { workload, latest }, preview, stored = [] }: { edit: Edit; preview: PreviewState; stored?: string[] }) {
  const { query, answer, denied, current, unchanged } = preview;
  const rules = useGet<Environment>(environmentPath(workload.project, workload.environment)).data?.rules;
  if (denied) return <Banner tone="warn" title="You cannot deploy to this environment">{denied}.</Banner>;
  if (query.isError) return <ErrorBanner error={query.error} onRetry={() => void query.refetch()} />;
  if (unchanged) return <p className="text-sm text-soft">No changes yet.</p>;
  if (!answer) return <Skeleton lines={2} />;
  const plan = answer.plan?.workloads.find(({ action }) => action !== "unchanged");
  const changes = withSecretChanges(answer.report.changes, latest.values, stored);
  const isAboutStored = (warning: string) => /secret/.test(warning) && warning.split(/\W+/).some((word) => stored.includes(word));
  // The scheduler plans nothing while a secret is missing, so only the changed fields are known.
  const lacksSecret = !!plan?.waits && isAboutStored(plan.waits.message);
  return (
    <div className={`space-y-3 ${current ? "" : "grayscale"}`}>
      {rules?.protected && (
        <Banner tone="busy" title="Approval required">
          {workload.environment} is protected, so this change will wait until it is approved.
        </Banner>
      )}
      {plan && !lacksSecret && <WorkloadPlan plan={plan} report={{ ...answer.report, changes }} />}
      {(!plan || lacksSecret) && <PlannedChanges workload={workload.workload} changes={changes} />}
      {lacksSecret && <p className="text-sm text-soft">The replicas of a running service will be replaced.</p>}
      {!plan && stored.length > 0 && <p className="text-sm text-soft">If the value is new, the replicas of {workload.workload} will be replaced.</p>}
      <Warnings warnings={answer.warnings.filter((warning) => !isAboutStored(warning))} />
      <DnsRecords records={answer.dns_records} />
    </div>
  );
}
