import { Link } from "@tanstack/react-router";
import { type MouseEvent, memo } from "react";
import type { HistoryLine } from "../../api/types";
import { plain } from "../../lib/ansi";
import { count } from "../../lib/format";
import type { Tone } from "../../lib/phases";
import { StatusDot } from "../../ui/badge";
import { buttonClass } from "../../ui/button";
import { CopyButton } from "../../ui/code";
import { Icon } from "../../ui/icons";
import { toast } from "../../ui/toast";
import { RoleTag } from "../replicas/badges";
import type { Rollout } from "../replicas/replicas";
import { AnsiText } from "./ansi-text";
import { type Entry, headline } from "./entries";
import { formatDay, formatJson, formatTime, isJsonObject } from "./log-line";
import { addTerms, fieldTerm, requestId, requestSearch } from "./log-query";
import { LogLink, useLogParameters } from "./log-scope";

export interface RowOptions {
  project: string;
  wrap: boolean;
  utc: boolean;
  showDate: boolean;
  showEnvironment: boolean;
  highlight?: RegExp;
  /** The URL to which a line's ID is appended to link to it. */
  linkPrefix: string;
  /** The deployment in progress. Its two releases have replicas of the same name, so their lines are labelled. */
  rollout?: Rollout;
}

interface LogRowProps extends RowOptions {
  line: Entry;
  /** The replica's position in the list of replicas, which selects its colour. */
  replicaIndex: number;
  selected: boolean;
  expanded: boolean;
  onToggle: (line: HistoryLine) => void;
}

const CHART_COLOURS = 8;
const LEVEL_TONES: Record<string, Tone> = { warn: "warn", error: "bad", fatal: "bad" };

function copyLink(event: MouseEvent<HTMLAnchorElement>) {
  if (event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  navigator.clipboard.writeText(event.currentTarget.href).then(
    () => toast("Link to the line copied."),
    () => toast("Could not copy the link. Copy it from the timestamp's context menu.", { error: true }),
  );
}

export const LogRow = memo(function LogRow({ line, replicaIndex, selected, expanded, project, wrap, utc, showDate, showEnvironment, highlight, linkPrefix, rollout, onToggle }: LogRowProps) {
  const json = expanded && isJsonObject(line.text) && formatJson(line.text);
  const full = json || [line, ...(line.trace ?? [])].map(({ text }) => text).join("\n");
  const level = line.level ?? line.trace?.findLast((frame) => frame.level)?.level;
  const tone = LEVEL_TONES[level ?? ""];
  const toggle = ({ currentTarget }: MouseEvent) => {
    onToggle(line);
    requestAnimationFrame(() => currentTarget.closest("[data-index]")?.scrollIntoView({ block: "nearest" }));
  };
  return (
    <div aria-current={selected || undefined} className={`pr-4 pl-1.5 ${selected ? "bg-accent-soft shadow-[inset_3px_0_var(--accent-fill)]" : expanded ? "bg-subtle" : "hover:bg-subtle"}`}>
      <div className={`flex items-start gap-x-2 ${wrap ? "max-md:flex-wrap" : ""}`}>
        <button type="button" aria-label="Line details" aria-expanded={expanded} onClick={toggle} className="-mr-1 grid size-6 shrink-0 place-content-center rounded text-soft -outline-offset-2 hover:bg-idle-soft hover:text-text">
          <Icon name={expanded ? "down" : "right"} className="size-3.5" />
        </button>
        <a href={linkPrefix + encodeURIComponent(line.id)} onClick={copyLink} title={`Copy link to this line (${line.at})`} className="shrink-0 py-0.5 text-soft -outline-offset-2 hover:text-accent hover:underline">
          <time dateTime={line.at}>{`${showDate ? `${formatDay(line.at, utc)} ` : ""}${formatTime(line.at, utc)}`}</time>
        </a>
        <span className={`flex max-w-full shrink-0 items-center gap-1.5 py-0.5 text-soft ${showEnvironment ? "md:min-w-[16ch]" : "md:min-w-[9ch]"}`}>
          <span className="h-3 w-0.75 rounded-full" style={{ background: `var(--chart-${replicaIndex < 0 ? CHART_COLOURS : (replicaIndex % CHART_COLOURS) + 1})` }} />
          {`${showEnvironment ? `${line.environment}/` : ""}${line.stream === "access" ? line.workload : line.replica}`}
          {line.release != null && <RoleTag release={line.release} deployment={rollout} />}
        </span>
        <span className="grid h-6 w-2.5 shrink-0 place-content-center" title={level ?? undefined}>
          {tone && <StatusDot tone={tone} />}
        </span>
        <div className={`min-w-0 flex-1 py-0.5 ${wrap ? "whitespace-pre-wrap wrap-anywhere max-md:basis-full max-md:pl-7" : "whitespace-pre"}`}>
          {line.stream !== "stdout" && <span className="mr-2 rounded bg-idle-soft px-1 select-none">{line.stream}</span>}
          <AnsiText text={expanded ? full : headline(line)} highlight={highlight} />
          {line.trace && !expanded && <span className="ml-2 text-soft select-none">+{count(line.trace.length, "line", "lines")}</span>}
        </div>
      </div>
      {expanded && <LineDetails project={project} line={line} text={plain(full)} />}
    </div>
  );
});

function LineDetails({ project, line, text }: { project: string; line: HistoryLine; text: string }) {
  const [{ q }, change] = useLogParameters();
  const request = requestId(line);
  const fields = Object.entries(line.fields ?? {}).map(([name, value]) => ({ name, value, term: fieldTerm(line, name, value) }));
  const origin = [`${line.environment}/${line.workload}`, line.stream === "access" ? `ingress ${line.replica}` : line.replica, line.release != null && `release ${line.release}`, line.level];
  return (
    <div className="max-w-[calc(100vw-4rem)] space-y-2 pt-1 pb-14 pl-7 md:pb-3">
      {fields.length > 0 && (
        <dl className="grid grid-cols-[fit-content(40%)_minmax(0,1fr)] gap-x-4 wrap-anywhere">
          {fields.map(({ name, value, term }) => (
            <div key={name} className="contents">
              <dt className="py-0.5 text-soft">{plain(name)}</dt>
              <dd className="flex items-center">
                {term ? (
                  <button type="button" onClick={() => change({ q: addTerms(q, term) })} title={`Search for ${term}`} className="-ml-1 min-w-6 rounded px-1 py-0.5 text-left text-accent hover:bg-accent-soft">
                    {plain(value)}
                  </button>
                ) : (
                  plain(value)
                )}
              </dd>
            </div>
          ))}
        </dl>
      )}
      <div className="flex flex-wrap items-center gap-2 font-sans">
        <LogLink patch={{ around: line.id }} className={buttonClass("secondary", "sm")}>
          Show surrounding lines
        </LogLink>
        {request && (
          <Link to="/logs" search={{ project, environment: line.environment, ...requestSearch(request, line.at) }} className={buttonClass("secondary", "sm")}>
            Follow this request
          </Link>
        )}
        <CopyButton text={text} label="line" />
        <span className="text-soft">{origin.filter(Boolean).join(" · ")}</span>
      </div>
    </div>
  );
}
