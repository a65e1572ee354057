/** Finds the commands in the server's advice that the console can carry out itself. */
import type { LinkOptions } from "@tanstack/react-router";
import type { Key } from "../../api/types";

/** The arguments after the workload must match completely. A command with any other flag stays text, because a button would drop the flag. */
const COMMANDS = {
  diagnose: /^(?:diagnose|explain) (\S+)$/,
  logs: /^logs (\S+)$/,
  errors: /^errors (\S+)$/,
  history: /^(?:deployments|history) (\S+)$/,
  restart: /^restart (\S+)$/,
  rollback: /^rollback (\S+)(?: --to (\d+))?(?: --code-only)?$/,
  memory: /^scale (\S+) --memory (\S+)$/,
  cpu: /^scale (\S+) --cpu (\S+)$/,
  backup: /^backup run (\S+)$/,
  schedule: /^set (\S+) backup='[^']*'$/,
  update: /^stack update (\S+)$/,
};

export interface Step {
  kind: keyof typeof COMMANDS;
  key: Key;
  value?: string;
}

/** A step that is carried out on another page. */
export interface PageStep {
  label: string;
  link: LinkOptions;
}

const PAGES: [RegExp, (...names: string[]) => PageStep][] = [
  [/^alerts rules$/, () => ({ label: "View alert rules", link: { to: "/alerts", search: { tab: "rules" } } })],
  [/^cluster status$/, () => ({ label: "View servers", link: { to: "/settings" } })],
  [/^domains cert add$/, () => ({ label: "Manage certificates", link: { to: "/domains", search: { tab: "certificates" } } })],
  [/^domains settings$/, () => ({ label: "View ingress settings", link: { to: "/domains", search: { tab: "ingress" } } })],
  [/^nodes (drain|uncordon) ([\w.-]+)$/, (verb, node = "") => ({ label: `${verb === "drain" ? "Drain" : "Uncordon"} ${node}`, link: { to: "/nodes/$node", params: { node } } })],
  [/^rebalance$/, () => ({ label: "View rebalancing", link: { to: "/settings", search: { tab: "rebalancing" } } })],
  [/^repo show -p ([\w-]+)$/, (project = "") => ({ label: "View repository", link: { to: "/projects/$project/settings", params: { project } } })],
  [/^secret set (\w+) --project ([\w-]+) --env ([\w-]+)$/, (name, project, environment) => ({ label: `Set ${name}`, link: { to: "/secrets", search: { project, environment } } })],
  [/^stack start ([\w-]+)\/[\w-]+$/, (project) => ({ label: "Manage environments", link: { to: "/environments", search: { project } } })],
  [/^volume ls$/, () => ({ label: "View volumes", link: { to: "/resources", search: { tab: "volumes" } } })],
  [/^webhooks show \S+$/, () => ({ label: "View webhooks", link: { to: "/settings", search: { tab: "webhooks" } } })],
];

function parsePage(command: string): PageStep | undefined {
  for (const [pattern, step] of PAGES) {
    const match = pattern.exec(command);
    if (match) return step(...match.slice(1));
  }
  return undefined;
}

function parseCommand(command: string): Step | undefined {
  for (const [kind, pattern] of Object.entries(COMMANDS)) {
    const [, name = "", value] = pattern.exec(command) ?? [];
    const [, project, environment, workload] = /^([\w-]+)\/([\w-]+)\/([\w-]+)$/.exec(name) ?? [];
    if (project && environment && workload) return { kind: kind as Step["kind"], key: { project, environment, workload }, value };
    // This step applies to a whole environment.
    const [, stackProject, stackEnvironment] = /^([\w-]+)\/([\w-]+)$/.exec(name) ?? [];
    if (kind === "update" && stackProject && stackEnvironment) return { kind, key: { project: stackProject, environment: stackEnvironment, workload: "" } };
  }
  return undefined;
}

/** Splits advice into text and steps. A step also replaces the verb before its command, because its label has one. A command without arguments applies to `subject`. */
export function splitAdvice(advice: string, subject?: string): (string | Step | PageStep)[] {
  const text = advice.startsWith("optimus ") && !advice.includes("`") ? `\`${advice}\`` : advice;
  const parts = text.split(/((?:\b(?:run|check|read) )?`optimus [^`]+`)/).filter(Boolean);
  return parts.map((part) => {
    const command = /`optimus ([^`]+)`$/.exec(part)?.[1] ?? "";
    return parseCommand(subject && !command.includes(" ") ? `${command} ${subject}` : command) ?? parsePage(command) ?? part;
  });
}
