import { useQuery } from "@tanstack/react-query";
import { getLines, workloadPath } from "../../api/client";
import { useMay } from "../../api/me";
import type { Allocation, LogRecord } from "../../api/types";
import { milliseconds, took } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { Card } from "../../ui/card";
import { Time } from "../../ui/time";
import { AnsiText } from "../logs/ansi-text";
import { replicaLink } from "./actions";
import { exitText } from "./replicas";

/** This many lines usually contain the error and its cause. */
const TAIL = 20;

/** Shows how a replica last exited, with its last log lines. It renders nothing if there is neither. */
export function LastExit({ replica }: { replica: Allocation }) {
  const { last_exit: exit, last_lines: reported = [] } = replica;
  const mayRead = useMay(["logs", replica]);
  const path = `${workloadPath(replica)}/logs`;
  // The agent stops reporting the lines once the replica has restarted, but they are still in its log.
  const log = useQuery({
    queryKey: [path, replica.id, exit?.at],
    queryFn: ({ signal }) => getLines<LogRecord>(path, { copy: replica.id, tail: TAIL }, signal),
    enabled: reported.length === 0 && !!exit && mayRead,
    staleTime: Infinity,
  });
  const lines = reported.length > 0 ? reported : (log.data ?? []).filter(({ stream }) => stream !== "optimus").map(({ text }) => text);
  if (!exit && lines.length === 0) return null;
  return (
    <Card title={exit ? "Last exit" : "Last log lines"} actions={<ActionButton size="sm" action={{ label: "View logs", needs: ["logs", replica], link: replicaLink(replica, "logs") }} />}>
      {exit && (
        <p className="mb-3">
          <span className="font-semibold">{exitText(exit)}</span>
          <span className="block text-sm text-soft">
            <Time at={exit.at} />, after running for {took(milliseconds(exit.ran_for))}
          </span>
        </p>
      )}
      {lines.length > 0 ? (
        // biome-ignore lint/a11y/noNoninteractiveTabindex: A scrollable region must be reachable by keyboard.
        <section tabIndex={0} aria-label={`Last log lines of ${replica.name}`} className="max-h-64 overflow-auto rounded-md border border-line bg-subtle p-2.5">
          <pre className="text-xs leading-5">
            <AnsiText text={lines.join("\n")} />
          </pre>
        </section>
      ) : (
        <p className="text-soft">{!mayRead ? 'Reading logs requires the "logs" permission.' : log.isFetching ? "Loading logs…" : log.isError ? "Could not load the logs." : "The replica wrote no logs."}</p>
      )}
    </Card>
  );
}
