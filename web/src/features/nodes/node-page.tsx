import { useNavigate, useParams } from "@tanstack/react-router";
import { nodePath, optimus } from "../../api/client";
import type { Node } from "../../api/types";
import { bytes, count, outOf, share } from "../../lib/format";
import { statusLabel } from "../../lib/phases";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card, Stat, StatGrid } from "../../ui/card";
import { Message } from "../../ui/code";
import { Meter } from "../../ui/meter";
import { PageHeader } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { ActivityFeed } from "../events/activity-feed";
import { NodeMetrics } from "../metrics/node-metrics";
import { ALL_RANGES } from "../metrics/range";
import { RangePicker } from "../metrics/range-picker";
import { ReplicaTable } from "../replicas/replica-table";
import { isDraining, nodeActions } from "./actions";
import { ReservationStats } from "./capacity-stats";
import { NodeDisk } from "./disk";
import { NodeImpact } from "./impact";
import { NodeDetails } from "./node-details";
import { NodeSecurity } from "./security";
import { NodeStatusBadge } from "./status";

export function NodePage() {
  const { node: name } = useParams({ from: "/shell/nodes/$node" });
  const navigate = useNavigate();
  const query = useGet<Node>(nodePath(name));
  const node = query.data;
  const actions = node && nodeActions(node, () => void navigate({ to: "/nodes" }));
  // The primary action is the next step of a maintenance cycle.
  const primary = actions && [actions.cancelDrain, actions.uncordon, actions.drain].find((action) => !action.hidden);
  return (
    <>
      <PageHeader
        title={name}
        breadcrumb={[{ label: "Nodes", link: { to: "/nodes" } }]}
        status={
          node && (
            <>
              <NodeStatusBadge node={node} />
              <Tag>Pool: {node.pool}</Tag>
            </>
          )
        }
        primary={primary}
        actions={Object.values(actions ?? {}).filter((action) => action !== primary)}
        cli={optimus("nodes", "show", name)}
      />
      <Loaded of={query} lines={8}>
        {(node) => (
          <div className="space-y-4">
            <Alerts node={node} />
            <Stats node={node} />
            <Card title="Metrics" actions={<RangePicker ranges={ALL_RANGES} />}>
              <NodeMetrics node={node} />
            </Card>
            <Card flush title="Replicas">
              <ReplicaTable node={name} />
            </Card>
            {node.phase !== "down" && <NodeSecurity node={node.id} />}
            {node.phase !== "down" && <NodeDisk node={node.id} />}
            {node.phase !== "down" && <NodeImpact node={node.id} />}
            <div className="grid grid-cols-1 items-start gap-4 lg:grid-cols-2">
              <NodeDetails node={node} />
              <Card flush title="Events">
                <ActivityFeed node={node.name} />
              </Card>
            </div>
          </div>
        )}
      </Loaded>
    </>
  );
}

function Stats({ node }: { node: Node }) {
  const { disk = 0, disk_free: free = 0 } = node;
  return (
    <StatGrid>
      <Stat label="Replicas" value={node.replicas} detail={node.cordoned || node.phase === "down" ? "Not accepting new replicas" : "Accepting new replicas"} />
      <ReservationStats capacity={node} />
      <Stat label="Disk" value={`${bytes(free)} free`} detail={`of ${bytes(disk)}`}>
        <Meter value={share(disk - free, disk)} label={`${outOf(free, disk, bytes)} free`} />
      </Stat>
    </StatGrid>
  );
}

function Alerts({ node }: { node: Node }) {
  const remaining = node.drain?.left ?? [];
  return (
    <>
      {node.phase === "down" && (
        <Banner tone="bad" title="Node is down">
          The agent last reported <Time at={node.last_seen} />. Check that the host is running and can reach the servers.
        </Banner>
      )}
      {node.conditions?.map(({ kind, what }) => (
        <Banner key={kind} tone="bad" title={statusLabel(kind)}>
          <Message>{what}</Message>
        </Banner>
      ))}
      {!!node.proxy?.problems?.length && (
        <Banner tone="warn" title="Proxy problems">
          {node.proxy.problems.map((problem) => (
            <p key={problem}>
              <Message>{problem}</Message>
            </p>
          ))}
        </Banner>
      )}
      {node.unenforced.length > 0 && (
        <Banner tone="warn" title="Some limits are not enforced on this node">
          {node.unenforced.join(", ")}
        </Banner>
      )}
      {isDraining(node) && (
        <Banner tone="busy" title={`Draining: ${count(remaining.length, "replica", "replicas")} left`}>
          {node.drain?.deadline && (
            <p>
              Remaining replicas will be stopped <Time at={node.drain.deadline} />.
            </p>
          )}
          <ul className="mt-1 space-y-0.5 text-sm">
            {remaining.map(({ replica, reason }, index) => (
              <li key={index}>
                <span className="font-medium">{replica}</span>: <Message>{reason}</Message>
              </li>
            ))}
          </ul>
        </Banner>
      )}
    </>
  );
}
