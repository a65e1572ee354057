import type { ChangeReport } from "../../api/types";
import type { EnvEntry } from "../../lib/env-file";
import type { Change, Values } from "./settings";

export interface Variable extends EnvEntry {
  secret: boolean;
  /** Whether the variable is marked for the build. In a change, `undefined` keeps the mark. */
  build?: boolean;
}

/** Lists the variables and secrets by name. A secret has no value, because the API never returns one. */
export const variablesOf = ({ env = {}, secrets = [], build_variables }: Values): Variable[] =>
  [...Object.entries(env).map(([name, value]) => ({ name, value: String(value), secret: false, build: build_variables?.includes(name) })), ...secrets.map((name) => ({ name, value: "", secret: true }))].sort((a, b) => a.name.localeCompare(b.name));

export const variableField = ({ name, secret }: Variable) => `${secret ? "secrets" : "env"}.${name}`;

const namesOf = (variables: Variable[]) => variables.map(({ name }) => name);

function nonEmpty(lists: Record<string, string[]>) {
  const entries = Object.entries(lists).filter(([, items]) => items.length > 0);
  return entries.length > 0 ? Object.fromEntries(entries) : undefined;
}

/** Sets and removes variables. A name that changes between plain and secret loses its old entry. The change never contains a secret's value. */
export function variablesChange({ env = {}, secrets = [], build_variables: marked = [] }: Values, variables: Variable[], removed: string[] = []): Change {
  const plain = variables.filter(({ secret }) => !secret);
  const added = namesOf(variables.filter(({ secret }) => secret));
  const unmarked = [...namesOf(plain.filter(({ build }) => build === false)), ...added, ...removed];
  return {
    set: Object.fromEntries(plain.map(({ name, value }) => [`env.${name}`, value])),
    unset: [...added, ...removed].filter((name) => Object.hasOwn(env, name)).map((name) => `env.${name}`),
    add: nonEmpty({ secrets: added, build_variables: namesOf(plain.filter(({ name, build }) => build && !marked.includes(name))) }),
    remove: nonEmpty({ secrets: [...namesOf(plain), ...removed].filter((name) => secrets.includes(name)), build_variables: unmarked.filter((name) => marked.includes(name)) }),
  };
}

/** Setting a stale variable to its current value rebuilds. A variable that has been removed must not come back. */
export function rebuildChange(values: Values, stale: string[]): Change {
  const variables = variablesOf(values).filter(({ name, secret }) => !secret && stale.includes(name));
  return variablesChange(values, variables);
}

/** Adds the secrets that get a new value. A dry run cannot list them, because they are stored only when the form is saved. */
export function withSecretChanges(changes: ChangeReport["changes"], { secrets = [] }: Values, stored: string[]): ChangeReport["changes"] {
  const replaced = stored.filter((name) => secrets.includes(name)).map((name) => ({ field: `secrets.${name}`, from: "current value", to: "new value" }));
  return [...changes.filter((change) => !replaced.some(({ field }) => field === change.field)), ...replaced];
}
