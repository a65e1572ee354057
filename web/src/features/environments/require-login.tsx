/** The login rule of an environment, together with the closing of the ports that would bypass it. */
import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { get } from "../../api/client";
import { useMay } from "../../api/me";
import type { Page, Workload } from "../../api/types";
import { ErrorBanner } from "../../ui/banner";
import { Checkbox } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { ClosePortsField } from "../configure/close-ports-field";
import { closePorts, hasOpenPorts } from "../configure/open-ports";
import { changeRequest, type Settings, settingsPath } from "../configure/settings";

interface Place {
  project: string;
  environment: string;
}

/** Returns the web services that have open ports, each with the request that closes them, if there is one. */
async function findOpenSites(place: Place, signal: AbortSignal) {
  const found = [];
  let page_token: string | undefined;
  do {
    const page = await get<Page<Workload>>("/v1/workloads", { ...place, filter: 'spec.kind != "job"', page_token }, signal);
    for (const site of page.items.filter(({ urls }) => urls?.length)) {
      const { values, release } = await get<Settings>(settingsPath(site), {}, signal);
      const change = closePorts(values);
      if (hasOpenPorts(values)) found.push({ name: site.workload, request: change && changeRequest(site, change, release) });
    }
    page_token = page.next_page_token ?? undefined;
  } while (page_token);
  return found;
}

function OpenSites({ place, closesByDefault }: { place: Place; closesByDefault: boolean }) {
  const [closes, setCloses] = useState(closesByDefault);
  const mayDeploy = useMay(["deploy", place]);
  const { data: sites, error, refetch } = useQuery({ queryKey: ["open-sites", place], queryFn: ({ signal }) => findOpenSites(place, signal), gcTime: 0 });
  if (!sites && error) return <ErrorBanner error={error} onRetry={() => void refetch()} />;
  if (!sites) return closesByDefault && <PreventSubmit reason="The ports are being checked" />;
  const closable = sites.filter(({ request }) => mayDeploy && request);
  const names = (list: typeof sites) => list.map(({ name }) => name);
  return (
    <>
      <input type="hidden" name="close_ports" value={JSON.stringify(closes ? closable.map(({ request }) => request) : [])} />
      <ClosePortsField closable={names(closable)} others={names(sites.filter((site) => !closable.includes(site)))} checked={closes} onChange={setCloses} />
    </>
  );
}

/** The form field `close_ports` has the requests to send, as JSON. Editing another rule restarts nothing by default. */
export function RequireLogin({ place, wasRequired = false }: { place: Place; wasRequired?: boolean }) {
  const [isRequired, setRequired] = useState(wasRequired);
  return (
    <>
      <Checkbox name="require_login" label="Require login" hint="Only users who may view this environment can open its sites, whatever the project file says." checked={isRequired} onChange={(event) => setRequired(event.target.checked)} />
      {isRequired && <OpenSites place={place} closesByDefault={!wasRequired} />}
    </>
  );
}
