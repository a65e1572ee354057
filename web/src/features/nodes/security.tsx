import { useQuery } from "@tanstack/react-query";
import { get, nodePath } from "../../api/client";
import type { HostSecurity } from "../../api/types";
import { StatusBadge, Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { Loaded } from "../../ui/query";

/** Each request makes the node search its processes, so the actions on its page do not repeat it. */
const REFRESH_MS = 300_000;

const TONES = { ok: "good", notice: "warn", unknown: "idle" } as const;
const LABELS = { ok: "OK", notice: "Notice", unknown: "Unknown" } as const;
const OWNERS = { workload: "Workload", optimus: "Optimus", program: "Other program", container: "Other container", unknown: "Unknown" } as const;

/** Shows a node's open ports, and the checks of its security updates and SSH login. */
export function NodeSecurity({ node }: { node: string }) {
  const path = `${nodePath(node)}/security`;
  const query = useQuery({ queryKey: [path], queryFn: ({ signal }) => get<HostSecurity>(path, {}, signal), staleTime: "static", refetchInterval: REFRESH_MS });
  return (
    <Card flush title="Host security">
      <Loaded of={query} lines={4}>
        {({ ports, checks }) => (
          <div className="divide-y divide-line text-sm wrap-anywhere">
            <ul aria-label="Host checks" className="divide-y divide-line">
              {checks.map(({ status, summary, next_step }) => (
                <li key={summary} className="space-y-0.5 px-4 py-2">
                  <p>
                    <StatusBadge status={status} tone={TONES[status]} label={LABELS[status]} /> <Message>{summary}</Message>
                  </p>
                  {next_step && (
                    <p>
                      <span className="text-soft">Next step:</span> <Message>{next_step}</Message>
                    </p>
                  )}
                </li>
              ))}
            </ul>
            <p className="px-4 py-2 text-soft">{ports.length === 0 ? "No open port was found." : "These ports are open to the outside, unless a firewall of yours blocks them."}</p>
            <ul aria-label="Open ports" className="divide-y divide-line">
              {ports.map(({ port, protocol, addresses, owner, name }) => (
                <li key={`${port}/${protocol} ${name} ${addresses}`} className="flex flex-wrap items-center gap-x-4 px-4 py-2">
                  <span className="w-20 font-medium tabular-nums">
                    {port}/{protocol}
                  </span>
                  <span>{name}</span>
                  <Tag>{OWNERS[owner]}</Tag>
                  <span className="text-soft">{addresses.join(", ")}</span>
                </li>
              ))}
            </ul>
          </div>
        )}
      </Loaded>
    </Card>
  );
}
