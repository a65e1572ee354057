/** Builds the request of the connect form. */
import { optimus } from "../../api/client";
import type { Repository } from "../../api/types";
import { projectOf } from "../../lib/folder";
import { parseBytes } from "../../lib/format";
import type { ActionRequest } from "../../ui/action";
import { optionalText } from "../../ui/form";
import type { Variable } from "../configure/variables";
import { projectPath } from "./runs";

/** The request's text fields, each with its CLI flag. */
const TEXT_FIELDS = { host: "--host", api_url: "--api-url", directory: "--dir", default_branch: "--branch", environment: "--env", poll_interval: "--poll", webhook_url: "--webhook-url", role: "--role" };

/** Suggests a project name: `git@host:acme/My_Shop.git` gives `my-shop`. */
export const repositoryName = (url: string) => projectOf(/([^/:]+?)(\.git)?\/*$/.exec(url.trim())?.[1] ?? "");

/** Parses rules such as `prod=main,tag:v*`. */
function parseRefRules(rules: string[]) {
  const allowed = new Map<string, string[]>();
  for (const rule of rules) {
    const [environment = "", patterns = ""] = rule.split(/=(.*)/);
    allowed.set(environment, [...(allowed.get(environment) ?? []), ...patterns.split(",").filter(Boolean)]);
  }
  return Object.fromEntries(allowed);
}

export function formatRefRules(allowed: Repository["allowed_refs"]) {
  const rules = Object.entries(allowed ?? {}).map(([environment, patterns]) => `${environment}=${patterns.join(",")}`);
  return rules.join(" ");
}

/** The API resets omitted settings, so the preview settings that the form does not show are copied from `previous`. */
export function connectRequest(form: FormData, previous?: Repository["previews"]): ActionRequest {
  const text = (name: string) => optionalText(form, name);
  const number = (name: string) => (text(name) === undefined ? undefined : Number(text(name)));
  const [project = "PROJECT", url = "URL", token, known_hosts, expiry, memory] = ["project", "url", "token", "known_hosts", "expiry", "memory"].map(text);
  const [max, cpu, copies] = ["max", "cpu", "replicas"].map(number);
  const environments = text("environments")?.split(/[\s,]+/).filter(Boolean) ?? [];
  const untrusted_authors = text("untrusted_authors")?.split(/[\s,]+/).filter(Boolean);
  const refRules = text("allowed_refs")?.replace(/,\s+/g, ",").split(/\s+/);
  const allowed_refs = refRules && parseRefRules(refRules);
  const enabled = form.has("previews");
  const require_login = form.has("preview_login");
  const options = { inherit: form.has("inherit"), comment: form.has("comment"), scale_to_zero: form.has("scale_to_zero") };
  const previews = enabled ? { enabled, require_login, ...options, expiry, max, quota: { ...previous?.quota, cpu, memory: memory && parseBytes(memory), copies } } : { ...previous, enabled };
  const fields = Object.entries(TEXT_FIELDS);
  return {
    path: `${projectPath(project)}/repository`,
    body: { url, token, known_hosts, environments, allowed_refs, untrusted_authors, previews, ...Object.fromEntries(fields.map(([name]) => [name, text(name)])) },
    secret: !!token,
    cli: optimus(
      "repo",
      "connect",
      url,
      ["-p", project],
      token && "--token-stdin",
      ...fields.map(([name, flag]): [string, string | undefined] => [flag, text(name)]),
      ["--known-hosts", known_hosts && "FILE"],
      ["--allow-env", environments.join(",")],
      ...(refRules ?? []).map((rule): [string, string] => ["--allow-ref", rule]),
      ["--untrusted-author", untrusted_authors?.join(",")],
      enabled && "--previews",
      enabled && !require_login && "--preview-login=false",
      ...Object.entries(enabled ? options : {}).map(([name, value]): [string, string] => [`--preview-${name.replaceAll("_", "-")}`, String(value)]),
      ["--preview-expiry", expiry],
      ["--preview-max", max],
      ["--preview-cpu", cpu],
      ["--preview-memory", memory],
      ["--preview-replicas", copies],
    ),
  };
}

/** Returns the fields of a connect request that add plain variables to the initial variables of its environment. */
export const variableFields = (variables: Variable[]) => ({
  variables: Object.fromEntries(variables.map(({ name, value }) => [name, value])),
  build_variables: variables.filter(({ build }) => build).map(({ name }) => name),
});

export const disconnectRequest = (project: string): ActionRequest => ({ method: "DELETE", path: `${projectPath(project)}/repository`, cli: optimus("repo", "disconnect", "-p", project) });
