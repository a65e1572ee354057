import { Link } from "@tanstack/react-router";
import { address, workloadPath } from "../../api/client";
import type { Key, Workload } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { Message } from "../../ui/code";
import { Text } from "../../ui/prose";
import { useGet } from "../../ui/query";
import { backUpAction } from "../backups/actions";
import { scheduleAction } from "../backups/schedule-action";
import { confirmAction } from "../configure/form";
import { scalar } from "../configure/settings";
import { updateStackAction } from "../environments/update-action";
import { rollbackAction } from "../rollback/actions";
import { restartAction } from "../workloads/actions";
import { workloadLink } from "../workloads/links";
import { type Step, splitAdvice } from "./steps";

/** Returns nothing for a step that depends on a workload that has not loaded. */
function actionOf({ kind, key, value = "" }: Step, workload?: Workload): Action | undefined {
  switch (kind) {
    case "diagnose":
      return { label: "View diagnosis", link: workloadLink(key, { tab: "diagnosis" }) };
    case "logs":
      return { label: "View logs", link: workloadLink(key, { tab: "logs" }) };
    case "errors":
      return { label: "View errors", link: workloadLink(key, { tab: "logs", view: "errors" }) };
    case "history":
      return { label: "View history", link: workloadLink(key, { tab: "deployments" }) };
    case "restart":
      return workload && restartAction(workload);
    case "rollback":
      return workload && (value ? { ...rollbackAction(workload, Number(value)), label: `Roll back to release ${value}`, submitLabel: "Roll back" } : rollbackAction(workload));
    case "memory":
    case "cpu":
      return confirmAction(key, { label: `Set ${kind === "cpu" ? "CPU" : kind} to ${value}` }, `This will change the limits of ${key.workload}.`, { set: { [kind]: scalar(value) } });
    case "backup":
      return { ...backUpAction(key), label: "Start backup" };
    case "update":
      return updateStackAction(key.project, key.environment);
    case "schedule":
      return { ...scheduleAction(key, false), label: "Add backup schedule" };
  }
}

function StepControl({ step }: { step: Step }) {
  const workload = useGet<Workload>(actionOf(step) ? undefined : workloadPath(step.key)).data;
  const action = actionOf(step, workload);
  if (!action || action.hidden) return `${step.kind === "rollback" ? "roll back" : step.kind} ${step.key.workload}`;
  if (action.link) {
    return (
      <Link {...action.link} className="link">
        {action.label}
      </Link>
    );
  }
  return <ActionButton size="sm" action={{ ...action, icon: undefined }} />;
}

/** Shows the server's advice, with a button or a link in place of each command that the console can carry out. */
export function Advice({ about, children }: { about?: Key; children: string }) {
  return splitAdvice(children, about && address(about)).map((part, index) => {
    if (typeof part !== "string") {
      if ("kind" in part) return <StepControl key={index} step={part} />;
      return (
        <Link key={index} {...part.link} className="link">
          {part.label}
        </Link>
      );
    }
    return index === 0 ? <Text key={index}>{part}</Text> : <Message key={index}>{part}</Message>;
  });
}
