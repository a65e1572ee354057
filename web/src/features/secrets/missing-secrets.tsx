import { useMay } from "../../api/me";
import type { Page, Secret } from "../../api/types";
import { any, is } from "../../lib/filter";
import { ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { useGet } from "../../ui/query";
import { setSecretsAction } from "./actions";

/** Keeps the filter within the API's limits. The deploy itself reports any further missing secret. */
const MAX_CHECKED = 30;

/** Offers to set all of the named secrets that the environment lacks. */
export function MissingSecrets({ project, environment, names }: { project: string; environment: string; names: string[] }) {
  const wanted = [...new Set(names)].slice(0, MAX_CHECKED);
  const enabled = useMay(["secrets", { project, environment }]) && wanted.length > 0;
  const { data, isPlaceholderData } = useGet<Page<Secret>>(enabled ? "/v1/secrets" : undefined, { project, environment, filter: any(...wanted.map((name) => is("name", name))), page_size: MAX_CHECKED });
  const missing = data && !isPlaceholderData ? wanted.filter((name) => !data.items.some((secret) => secret.name === name)) : [];
  if (missing.length === 0) return null;
  return (
    <Banner tone="warn" title={`Missing secrets in ${project}/${environment}`} actions={<ActionButton action={setSecretsAction(project, environment, missing)} />}>
      <span className="wrap-anywhere">{missing.join(", ")}</span>
    </Banner>
  );
}
