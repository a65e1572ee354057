import { Link } from "@tanstack/react-router";
import type { ReactNode } from "react";
import { workloadPath } from "../../api/client";
import type { Workload } from "../../api/types";
import { bytes, cores } from "../../lib/format";
import { isOver } from "../../lib/phases";
import { buttonClass } from "../../ui/button";
import { Card, Stat, StatGrid } from "../../ui/card";
import { Time } from "../../ui/time";
import { Suggestions } from "../council/open-recommendations";
import { DatabaseCard } from "../databases/database-card";
import { RolloutCard } from "../deployments/rollout-card";
import { ActivityFeed } from "../events/activity-feed";
import { JobRuns } from "../jobs/job-runs";
import { WorkloadTotals } from "../metrics/workload-totals";
import { ViewAll } from "../overview/view-all";
import { WorkloadProblems } from "../problems/parts";
import { useRelease } from "../releases/releases";
import { VerdictBadge } from "../releases/verdict";
import { RoleTag } from "../replicas/badges";
import { activeRollout } from "../replicas/replicas";
import { EnvironmentTopology } from "../topology/environment-topology";
import { WorkloadTraffic } from "../traffic/workload-traffic";
import { isUnschedulable } from "../workloads/health";
import { type WorkloadTab, workloadLink } from "../workloads/links";
import { isRouted } from "../workloads/network";
import { AutoscalingCard } from "./autoscaling-card";
import { LikelyCause } from "./findings";
import { FailedChecks, useExplanation, useNeedsDiagnosis } from "./problem";

const MAX_CHECKS = 4;
const MAX_EVENTS = 6;

export function OverviewTab({ workload }: { workload: Workload }) {
  const { project, environment, deployment, autoscaling } = workload;
  const unschedulable = isUnschedulable(workload);
  const needsDiagnosis = useNeedsDiagnosis(workload);
  const explanation = useExplanation(unschedulable ? workloadPath(workload) : undefined);
  const placement = explanation.data?.placement;
  const tabLink = (tab: WorkloadTab, label: ReactNode, variant?: "ghost") => (
    <Link {...workloadLink(workload, { tab })} className={buttonClass(variant, variant && "sm")}>
      {label}
    </Link>
  );
  return (
    <>
      <WorkloadProblems workload={workload} />
      {workload.spec.database && <DatabaseCard workload={workload} />}
      {workload.spec.kind === "job" ? <JobRuns workload={workload} /> : <Stats workload={workload} />}
      {needsDiagnosis && !unschedulable && <LikelyCause workload={workload} />}
      {placement && <FailedChecks placement={placement} limit={MAX_CHECKS} />}
      {/* A blocked deployment would repeat the scheduler's refusals. */}
      {deployment && !isOver(deployment.phase) && !unschedulable && <RolloutCard deployment={deployment} />}
      <Suggestions scope={workload} />
      {autoscaling && workload.phase !== "stopped" && <AutoscalingCard workload={workload} status={autoscaling} />}
      {isRouted(workload) && (
        <Card title="Traffic" description="Through the ingress, last 30 minutes">
          <WorkloadTraffic workload={workload} range="30m" compact />
        </Card>
      )}
      {(!unschedulable || workload.replicas_running > 0) && (
        <Card title="Resource usage" description="All replicas, last 30 minutes" actions={tabLink("metrics", "View metrics", "ghost")}>
          <WorkloadTotals workload={workload} />
        </Card>
      )}
      <EnvironmentTopology project={project} environment={environment} highlight={workload.workload} />
      <Card title="Recent activity" actions={tabLink("events", "View all events", "ghost")} flush>
        <ActivityFeed workload={workload} limit={MAX_EVENTS} />
      </Card>
    </>
  );
}

function Stats({ workload }: { workload: Workload }) {
  const { replicas_ready: ready, replicas_desired: desired, replicas_running: running, restarts, spec } = workload;
  const rollout = activeRollout(workload.deployment);
  const releases = rollout?.from_release == null ? [workload.release] : [rollout.from_release, rollout.release];
  const verdict = useRelease(workload, workload.release)?.verdict;
  const more = (tab: WorkloadTab, label: string) => <ViewAll link={workloadLink(workload, { tab })}>{label}</ViewAll>;
  return (
    <StatGrid>
      <Stat label="Ready replicas" value={`${ready}/${desired}`} tone={ready < desired && (workload.phase === "degraded" || isUnschedulable(workload)) ? "bad" : undefined} detail={workload.autoscaling?.idle ? "Scaled to zero" : `${running} running`}>
        {more("replicas", "Replicas")}
      </Stat>
      <Stat
        label="Release"
        value={
          <span className="flex flex-wrap gap-x-4">
            {releases.map((release) => (
              <span key={release} className="flex flex-wrap items-center gap-x-1.5">
                {release}
                <span className="flex tracking-normal">
                  <RoleTag release={release} deployment={rollout} />
                  {!rollout && verdict && <VerdictBadge verdict={verdict} />}
                </span>
              </span>
            ))}
          </span>
        }
        detail={
          <>
            Updated <Time at={workload.updated_at} />
          </>
        }
      >
        {more("deployments", "History")}
      </Stat>
      <Stat label="Restarts" value={restarts} tone={restarts > 0 ? "warn" : undefined} detail="Of the current replicas">
        {more("diagnosis", "Diagnosis")}
      </Stat>
      <Stat label="Memory limit" value={bytes(spec.resources.memory_limit)} detail={spec.resources.cpu_request ? `CPU: ${spec.resources.cpu_request} to ${cores(spec.resources.cpu)}` : `CPU limit: ${cores(spec.resources.cpu)}`}>
        {more("recommendations", "Recommendations")}
      </Stat>
    </StatGrid>
  );
}
