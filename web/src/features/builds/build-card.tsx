import type { Build } from "../../api/types";
import { isOver } from "../../lib/phases";
import { ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { Message } from "../../ui/code";
import { Disclosure } from "../../ui/form";
import { isMissing, Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { LogTail } from "../logs/log-tail";
import { NodeLink } from "../workloads/links";
import { BuildDuration, buildPath, cancelBuildAction } from "./build";

/** The build of a deployment or a pipeline stage. Old builds are deleted, and then nothing is shown. */
export function DeploymentBuild({ id, title }: { id: string; title?: string }) {
  const query = useGet<Build>(buildPath(id));
  return isMissing(query.error) ? null : <Loaded of={query}>{(build) => <BuildCard build={build} title={title} />}</Loaded>;
}

function stepStatus({ phase, step }: Build, number: number) {
  if (phase === "succeeded" || number < step) return "done";
  if (number > step) return isOver(phase) ? "skipped" : "queued";
  return phase;
}

export function BuildCard({ build, title = "Build" }: { build: Build; title?: string }) {
  const { phase, language, node, node_name, reason, steps, created_at } = build;
  return (
    <Card title={title} actions={<ActionButton action={cancelBuildAction(build)} />}>
      <div className="space-y-4">
        <DescriptionList
          inline
          items={[
            ["Status", <StatusBadge key="status" status={phase} />],
            ["Language", language],
            ["Node", node_name && <NodeLink name={node_name} />],
            ["Started", <Time key="started" at={created_at} />],
            ["Duration", <BuildDuration key="duration" build={build} />],
          ]}
        />
        {reason && (
          <Banner tone={phase === "failed" ? "bad" : "idle"} title={<Message>{reason.message}</Message>}>
            <Message>{reason.hint}</Message>
          </Banner>
        )}
        {steps.length > 0 && (
          <ol aria-label="Build steps" className="divide-y divide-line rounded-md border border-line">
            {steps.map((command, index) => {
              const status = stepStatus(build, index + 1);
              return (
                <li key={index} aria-current={status === "working" ? "step" : undefined} className="flex items-center gap-3 px-3 py-2">
                  <span className="w-24 shrink-0">
                    <StatusBadge status={status} />
                  </span>
                  <code className="min-w-0 text-xs wrap-anywhere">{command}</code>
                </li>
              );
            })}
          </ol>
        )}
        {node && (
          <Disclosure summary="Build log" open={phase !== "succeeded"}>
            <LogTail label="Build log" path={`${buildPath(build.id)}/logs`} scope={build} endedAt={build.ended_at} />
          </Disclosure>
        )}
      </div>
    </Card>
  );
}
