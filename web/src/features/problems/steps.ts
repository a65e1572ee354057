/** Finds the commands in the server's advice that the console can carry out itself. */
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
export function splitAdvice(advice: string, subject?: string): (string | Step)[] {
  const text = advice.startsWith("optimus ") && !advice.includes("`") ? `\`${advice}\`` : advice;
  const parts = text.split(/((?:\b(?:run|check|read) )?`optimus [^`]+`)/).filter(Boolean);
  return parts.map((part) => {
    const command = /`optimus ([^`]+)`$/.exec(part)?.[1] ?? "";
    return parseCommand(subject && !command.includes(" ") ? `${command} ${subject}` : command) ?? part;
  });
}
