/** Chooses the address that a Visit button opens. */
import type { Domain, Workload } from "../../api/types";

export type VisitInput = Pick<Workload, "urls" | "url_warning" | "endpoints" | "endpoints_closed"> & { spec: Pick<Workload["spec"], "ports" | "network"> };

export interface Visit {
  url?: string;
  /** Explains why `url` is not the workload's first URL. */
  note?: string;
}

const UNUSABLE_CERTIFICATES = ["pending", "failed", "expired"];
const DIRECT = "Visit opens a replica's port on its node. A firewall can block that port, and it can change with each deployment.";

/** `consoleHost` is the name under which the browser reaches the cluster. */
export function chooseVisit({ urls = [], url_warning, endpoints: [endpoint], endpoints_closed, spec }: VisitInput, domains: Pick<Domain, "host" | "certificate">[], consoleHost: string): Visit {
  const lacksCertificate = (url: string) => domains.some(({ host, certificate }) => url.split(/[/:]+/)[1] === host && UNUSABLE_CERTIFICATES.includes(certificate.state));
  const [first] = urls;
  const obstacle = url_warning ? `${url_warning}.` : first && lacksCertificate(first) ? `The certificate for ${first} is not ready; see Domains.` : undefined;
  const routed = url_warning ? undefined : urls.find((url) => !lacksCertificate(url));
  if (routed) return { url: routed, note: obstacle };
  // An endpoint is the first port, which may belong to a database.
  const isWeb = spec.ports?.[0]?.name === "http" && (!!first || spec.network?.ingress?.default_url !== false);
  if (!endpoint || !isWeb) return { note: obstacle };
  const isLocal = /(^|\.)localhost$|^127\.0\.0\.1$/.test(consoleHost);
  if (endpoints_closed && !isLocal) return { note: obstacle ?? "The service has no domain, so it is reachable only inside the cluster." };
  // A node that reports a loopback address shares its host with the server.
  const url = isLocal ? endpoint : endpoint.replace(/\/\/(127\.0\.0\.1|\[::1\]):/, `//${consoleHost}:`);
  return { url, note: `${obstacle ?? "The service has no domain."} ${DIRECT}` };
}
