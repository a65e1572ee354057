import { useMay } from "../../api/me";
import type { OtlpExport, OtlpStatus } from "../../api/types";
import { count } from "../../lib/format";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { Code } from "../../ui/code";
import { Loaded, useGet } from "../../ui/query";

/** Each request for the status queries every node. */
const REFRESH_MS = 30_000;

type Nodes = OtlpStatus["nodes"];

function describeProgress(nodes: Nodes, signal: "logs" | "metrics"): string {
  const total = (field: "sent" | "dropped" | "pending") => nodes.reduce((sum, { progress }) => sum + (progress?.[signal][field] ?? 0), 0).toLocaleString("en");
  return `${total("sent")} sent, ${total("dropped")} dropped${signal === "logs" ? `, ${total("pending")} pending` : ""}`;
}

function ExportDetails({ nodes }: { nodes: Nodes }) {
  const settings = useGet<OtlpExport>("/v1/otlp");
  const problems = nodes.flatMap(({ name, progress, unavailable }) => {
    const reason = unavailable ?? [progress?.logs, progress?.metrics].find((signal) => signal?.failing_since)?.last_error;
    return reason ? [`${name}: ${reason}`] : [];
  });
  return (
    <div className="space-y-4">
      {problems.length > 0 && (
        <Banner tone="warn" title={`${count(problems.length, "node is", "nodes are")} failing or not reporting`}>
          {problems[0]}. Run <Code>optimus otlp</Code> for every node's status.
        </Banner>
      )}
      <Loaded of={settings}>
        {({ url, logs, metrics, only }) => (
          <DescriptionList
            inline
            items={[
              ["Endpoint", <Code key="url">{url}</Code>],
              ["Projects", only.map(({ project, environment }) => (environment ? `${project}/${environment}` : project)).join(", ") || "All"],
              ["Log lines", logs && describeProgress(nodes, "logs")],
              ["Metric data points", metrics && describeProgress(nodes, "metrics")],
            ]}
          />
        )}
      </Loaded>
    </div>
  );
}

/** The read-only status of the OTLP export, for cluster administrators. */
export function OtlpCard() {
  const allowed = useMay(["cluster:admin"]);
  const status = useGet<OtlpStatus>(allowed ? "/v1/otlp/status" : undefined, {}, REFRESH_MS);
  if (!allowed) return null;
  const unconfigured = (
    <p className="text-soft">
      Logs and metrics are not exported. To send them to an OTLP/HTTP receiver, run <Code>optimus otlp set URL</Code>.
    </p>
  );
  return (
    <Card title="OTLP export">
      <Loaded of={status}>{({ nodes }) => (nodes.length > 0 ? <ExportDetails nodes={nodes} /> : unconfigured)}</Loaded>
    </Card>
  );
}
