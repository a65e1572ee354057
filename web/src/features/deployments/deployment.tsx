/** Small helpers shared by every view of a deployment. */
import type { LinkOptions } from "@tanstack/react-router";
import { useState } from "react";
import type { Deployment } from "../../api/types";
import { took } from "../../lib/format";
import { isOver, statusLabel } from "../../lib/phases";
import { StatusBadge } from "../../ui/badge";
import { useGet } from "../../ui/query";

const POLL_MS = 2000;
/** The time after a deployment's end in which its first visit may still be recorded. */
const FIRST_VISIT_MS = 15_000;

const awaitsFirstVisit = ({ phase, ended_at, first_visit }: Deployment, now: number) => phase === "done" && !first_visit && !!ended_at && Math.abs(now - Date.parse(ended_at)) < FIRST_VISIT_MS;

/** Loads a deployment, and polls it until it ends: phase changes and router metrics emit no events. */
export function useDeployment(id?: string) {
  const [running, setRunning] = useState(false);
  const query = useGet<Deployment>(id && `/v1/deployments/${encodeURIComponent(id)}`, {}, running ? POLL_MS : undefined);
  if (running !== (query.isSuccess && (!isOver(query.data.phase) || awaitsFirstVisit(query.data, query.dataUpdatedAt)))) setRunning(!running);
  return query;
}

export const deploymentLink = (id: string): LinkOptions => ({ to: "/deployments/$id", params: { id } });

export const duration = ({ created_at, ended_at }: Deployment) => (ended_at ? took(Date.parse(ended_at) - Date.parse(created_at)) : undefined);

export const isWaitingToStart = ({ phase }: Deployment) => phase === "held" || phase === "building";

/** Whether the new release is being rolled out. Only then do `ready` and `wanted` describe it. */
export const isRollingOut = (deployment: Deployment) => !isOver(deployment.phase) && deployment.phase !== "rolling_back" && !isWaitingToStart(deployment);

const isAwaitingPromotion = ({ phase, promoted }: Deployment) => phase === "promoting" && !promoted;

export function deploymentStatus(deployment: Deployment) {
  if (deployment.paused && !isOver(deployment.phase)) return { status: "paused", label: "Paused" };
  if (isAwaitingPromotion(deployment)) return { status: "held", label: "Awaiting promotion" };
  return { status: deployment.phase, label: statusLabel(deployment.phase) };
}

export function DeploymentBadge({ deployment }: { deployment: Deployment }) {
  return <StatusBadge {...deploymentStatus(deployment)} />;
}

/** Returns the names of the old and the new side of a rollout. */
export function sideNames({ strategy }: Deployment): [old: string, next: string] {
  if (strategy === "canary") return ["Stable", "Canary"];
  return strategy === "blue-green" ? ["Blue", "Green"] : ["Previous", "New"];
}
