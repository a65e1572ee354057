import type { Workload } from "../../api/types";
import { CopyButton, Message } from "../../ui/code";
import { Endpoints } from "./endpoints";

export const hasAddresses = ({ urls, endpoints, spec }: Workload) => !!(urls?.length || (endpoints.length && !spec.database) || spec.network?.expose?.length);

/** A workload's URLs, or else its replicas' endpoints, followed by its exposed and published ports. */
export function Addresses({ workload: { workload: name, urls = [], url_warning, endpoints, spec } }: { workload: Workload }) {
  const { expose = [], publish = {} } = spec.network ?? {};
  const links = urls.length > 0 || spec.database ? urls : endpoints;
  return (
    <div className="flex flex-wrap items-center gap-x-5 gap-y-1">
      {links.length > 0 && <Endpoints urls={links} />}
      {expose.map(({ port }) => (
        <span key={port} className="flex min-h-7 items-center gap-1.5 text-sm">
          Private <code className="text-text">{`${name}:${port}`}</code>
          <CopyButton text={`${name}:${port}`} label={`${name}:${port}`} />
        </span>
      ))}
      {Object.entries(publish).map(([portName, port]) => (
        <span key={portName} className="text-sm">
          Published on TCP port <code className="text-text">{port}</code>
        </span>
      ))}
      {url_warning && (
        <p className="basis-full text-sm text-warn">
          <Message>{url_warning}</Message>
        </p>
      )}
    </div>
  );
}
