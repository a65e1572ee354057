import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { useEffect, useRef } from "react";
import { getLines } from "../../api/client";
import { useMay } from "../../api/me";
import type { LogRecord, Place } from "../../api/types";
import { isMissing } from "../../ui/query";
import { AnsiText } from "./ansi-text";

const LOG_TAIL = 500;
const POLL_MS = 1000;

interface LogTailProps {
  /** The accessible name. */
  label: string;
  /** The API path of the log. */
  path: string;
  /** The scope in which the user needs the `logs` permission. */
  scope: Place;
  /** The time at which the build or job ended. The log is then loaded one last time. */
  endedAt?: string | null;
}

/** Shows the last lines of a build's or a job's log, and follows new lines while scrolled to the end. */
export function LogTail({ label, path, scope, endedAt }: LogTailProps) {
  const ended = !!endedAt;
  const allowed = useMay(["logs", scope]);
  const log = useQuery({
    queryKey: [path, endedAt],
    queryFn: ({ signal }) => getLines<LogRecord>(path, { tail: LOG_TAIL }, signal),
    refetchInterval: ended ? false : POLL_MS,
    staleTime: ended ? Infinity : 0,
    placeholderData: keepPreviousData,
    enabled: allowed,
  });
  const lines = log.data;
  const box = useRef<HTMLElement>(null);
  const following = useRef(true);
  useEffect(() => {
    if (lines && box.current && following.current) box.current.scrollTop = box.current.scrollHeight;
  }, [lines]);
  if (!lines?.length) {
    const failure = ended && isMissing(log.error) ? "The log is no longer retained." : "Could not load the log from the node.";
    return <p className="text-sm text-soft">{!allowed ? 'Reading logs requires the "logs" permission.' : log.isError ? failure : log.isPending ? "Loading logs…" : "No log output."}</p>;
  }
  return (
    <section
      ref={box}
      // biome-ignore lint/a11y/noNoninteractiveTabindex: A scrollable region must be reachable by keyboard.
      tabIndex={0}
      aria-label={label}
      onScroll={({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
        following.current = scrollHeight - scrollTop - clientHeight < 24;
      }}
      className="max-h-96 overflow-auto rounded-md border border-line bg-subtle p-3 font-mono text-xs leading-5 whitespace-pre"
    >
      {lines.length === LOG_TAIL && <div className="text-soft">Showing the last {LOG_TAIL} lines.</div>}
      {lines.map((line, index) => (
        <div key={index} className="min-h-5">
          <AnsiText text={line.text} />
        </div>
      ))}
    </section>
  );
}
