import { get } from "../../api/client";
import type { Page, Secret } from "../../api/types";
import type { EnvEntry } from "../../lib/env-file";
import { is } from "../../lib/filter";
import { secretPath } from "../secrets/actions";
import type { Send } from "./source-form";

interface StoreRequest extends Pick<Secret, "project" | "environment"> {
  secrets: EnvEntry[];
  /** The paths of the secrets that earlier attempts stored. No other secret is overwritten. */
  own: Set<string>;
}

/** Stores the secrets for a repository's first run, except those without a value. If one of them exists, none is stored. */
export async function storeSecrets(send: Send, { project, environment, secrets, own }: StoreRequest) {
  const provided = secrets.filter(({ value }) => value !== "").map(({ name, value }) => ({ name, value, path: secretPath({ project, environment, name }) }));
  for (const { name } of provided.filter(({ path }) => !own.has(path))) {
    const { items } = await get<Page<Secret>>("/v1/secrets", { project, environment, filter: is("name", name) });
    if (items.length > 0) throw new Error(`Secret ${name} already exists in ${project}/${environment}. To use its stored value, remove it from this form.`);
  }
  for (const { path, value } of provided) {
    await send({ method: "PUT", path, body: { value }, createOnly: !own.has(path) });
    own.add(path);
  }
}
