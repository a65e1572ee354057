import type { Deployment, Domain, Page, Workload } from "../../api/types";
import { is } from "../../lib/filter";
import { Banner } from "../../ui/banner";
import { buttonClass } from "../../ui/button";
import { Message } from "../../ui/code";
import { Icon } from "../../ui/icons";
import { useGet } from "../../ui/query";
import { capitalize } from "../events/events";
import { Addresses, hasAddresses } from "../service/addresses";
import { Endpoint } from "../service/endpoints";
import { chooseVisit } from "./visit";

/** Reports that the deployed site refused the server's first visit, although it passed its health check. */
export function RefusedVisit({ deployment: { first_visit: visit } }: { deployment: Deployment }) {
  if (visit?.result !== "refused") return null;
  return (
    <Banner tone={visit.fails_deploy ? "bad" : "warn"} role="alert" title={<bdi>{visit.summary}</bdi>}>
      <span className="text-soft">Next step:</span> <Message>{visit.next_step}</Message>
    </Banner>
  );
}

/** Shows where a service is reached. It renders nothing unless a replica is ready, or a request would start one. */
export function VisitBanner({ workload }: { workload: Workload }) {
  const { project, environment, workload: name, spec, replicas_ready, autoscaling, phase } = workload;
  const domains = useGet<Page<Domain>>("/v1/domains", { project, environment, filter: is("routes.workload", name) });
  if (domains.isPending || spec.kind === "job" || phase === "stopped" || (replicas_ready === 0 && !autoscaling?.idle)) return null;
  const { url, note } = chooseVisit(workload, domains.data?.items ?? [], location.hostname);
  const isRefused = workload.deployment?.first_visit?.result === "refused";
  const visit = url && (
    <a href={url} target="_blank" rel="noreferrer" className={buttonClass("primary")}>
      Visit
      <Icon name="external" />
    </a>
  );
  return (
    <Banner tone={phase === "ready" && !note && !isRefused ? "good" : "idle"} role="status" title={`${name} is ${replicas_ready > 0 ? "running" : "idle until its next request"}`} actions={visit}>
      {url && <Endpoint url={url} />}
      {note && (
        <p className="mt-1 text-sm">
          <Message>{capitalize(note)}</Message>
        </p>
      )}
      {!url && !note && (hasAddresses(workload) ? <Addresses workload={workload} /> : spec.database ? "It accepts connections from its own node." : "It has no port, so it has no URL.")}
    </Banner>
  );
}
