import { useMemo, useState } from "react";
import { address } from "../../api/client";
import type { Key, Page } from "../../api/types";
import type { Scope } from "../../app/scope";
import { any, is, starts } from "../../lib/filter";
import { clock, humane } from "../../lib/format";
import type { Tone } from "../../lib/phases";
import { Button } from "../../ui/button";
import { Message } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { Icon, type IconName } from "../../ui/icons";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { SubjectLink } from "../workloads/links";
import { capitalize, EVENT_FIELDS, eventId, eventText, eventTone, type FeedEvent, isReplicaEvent, NEWEST_FIRST, ownerOf, scopeFilter } from "./events";
import { type Category, type EventGroup, groupEvents, summarize } from "./grouping";

/** The number of recent events that are grouped. The Events page has the older ones. */
const WINDOW = 400;
const PAGE_ROWS = 25;

const ICONS: Record<Category, IconName> = { deployment: "deployments", change: "scale", runs: "jobs", replicas: "services", backup: "backups", node: "nodes", other: "info" };
const KIND_ICONS: Record<string, IconName> = { workload_stopped: "stop", workload_removed: "trash", alert_firing: "bell", alert_resolved: "bell", autoscale_limited: "scale", council: "council" };
const COLOURS: Record<Tone, string> = { good: "bg-good-soft text-good", busy: "bg-busy-soft text-busy", warn: "bg-warn-soft text-warn", bad: "bg-bad-soft text-bad", idle: "bg-idle-soft text-soft" };

function GroupEvents({ group }: { group: EventGroup }) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: A scrollable region must be reachable by keyboard.
    <ol tabIndex={0} aria-label={`Events of ${group.owner}`} className="mt-2 max-h-72 space-y-1.5 overflow-y-auto rounded-md bg-subtle p-2.5 text-xs">
      {group.events.toReversed().map((event) => (
        <li key={eventId(event)} className="flex gap-2.5">
          <time dateTime={event.at} className="shrink-0 text-soft tabular-nums">
            {clock(event.at)}
          </time>
          <span className={`min-w-0 break-words ${eventTone(event) === "bad" ? "text-bad" : ""}`}>
            {isReplicaEvent(event) && <span className="font-medium">{event.subject.split("/").at(-1)}: </span>}
            <Message>{isReplicaEvent(event) ? event.message : eventText(event)}</Message>
          </span>
        </li>
      ))}
    </ol>
  );
}

function GroupRow({ group, showOwner }: { group: EventGroup; showOwner: boolean }) {
  const [expanded, setExpanded] = useState(false);
  const { text, tone, detail } = summarize(group);
  const icon = group.events.map(({ kind }) => KIND_ICONS[kind]).findLast(Boolean) ?? ICONS[group.category];
  const toggle = group.events.length > 1 && (
    <button type="button" aria-expanded={expanded} onClick={() => setExpanded(!expanded)} className="-my-0.5 flex min-h-6 shrink-0 items-center gap-0.5 rounded text-xs text-soft hover:text-text">
      {group.events.length} events
      <Icon name={expanded ? "up" : "down"} className="size-3" />
    </button>
  );
  const time = (
    <span className="shrink-0 text-xs leading-5 text-soft">
      <Time at={group.latest.at} />
    </span>
  );
  return (
    <li className="flex gap-3 px-4 py-2.5 text-sm">
      <span className={`grid size-7 shrink-0 place-content-center rounded-full ${showOwner ? "mt-1" : "-mt-0.5"} ${COLOURS[tone]}`}>
        <Icon name={tone === "bad" ? "error" : icon} className="size-3.5" />
      </span>
      <div className="min-w-0 flex-1">
        {showOwner && (
          <div className="mb-0.5 flex justify-between gap-3">
            <span className="truncate">
              <SubjectLink event={{ subject: group.owner, kind: "" }} />
            </span>
            {time}
          </div>
        )}
        <div className="flex items-start gap-x-3">
          <p className={`min-w-0 flex-1 break-words ${expanded ? "" : "line-clamp-2"}`} title={humane(text)}>
            <Message>{text}</Message>
          </p>
          {showOwner ? !detail && toggle : time}
        </div>
        {(detail || (!showOwner && toggle)) && (
          <div className="flex items-start gap-x-3">
            {detail && (
              <p className={`min-w-0 text-xs leading-5 break-words text-soft ${showOwner ? "flex-1" : ""} ${expanded ? "" : "line-clamp-1"}`} title={humane(detail)}>
                <Message>{capitalize(detail)}</Message>
              </p>
            )}
            {toggle}
          </div>
        )}
        {expanded && <GroupEvents group={group} />}
      </div>
    </li>
  );
}

interface ActivityFeedProps {
  workload?: Key;
  /** A node, or its name. */
  node?: string | { name: string };
  scope?: Scope;
  /** The maximum number of rows. Without it, the user can show more. */
  limit?: number;
}

/** Recent events, with related events grouped into one expandable row. Place it in a flush card. */
export function ActivityFeed({ workload, node, scope = {}, limit }: ActivityFeedProps) {
  const owner = workload ? address(workload) : node && `node/${typeof node === "string" ? node : node.name}`;
  const filter = owner ? any(is("subject", owner), workload && starts("subject", `${owner}-`)) : scopeFilter(scope);
  // Without a filter or an order, the server returns the newest page without searching all events.
  const events = useGet<Page<FeedEvent>>("/v1/events", { filter, order_by: filter && NEWEST_FIRST, page_size: WINDOW, fields: EVENT_FIELDS });
  // The prefix of `web` also matches a workload named `web-api`.
  const groups = useMemo(() => groupEvents((events.data?.items ?? []).filter((event) => !owner || ownerOf(event) === owner)), [events.data, owner]);
  const [rows, setRows] = useState(PAGE_ROWS);
  return (
    <Loaded of={events} lines={Math.min(limit ?? 6, 12)}>
      {() =>
        groups.length === 0 ? (
          <EmptyState title="No recent activity" />
        ) : (
          <>
            <ol aria-label="Activity" className="divide-y divide-line">
              {groups.slice(0, limit ?? rows).map((group) => (
                <GroupRow key={group.id} group={group} showOwner={!owner} />
              ))}
            </ol>
            {!limit && groups.length > rows && (
              <div className="border-t border-line px-2 py-1.5">
                <Button variant="ghost" size="sm" onClick={() => setRows(rows + PAGE_ROWS)}>
                  Show more
                </Button>
              </div>
            )}
          </>
        )
      }
    </Loaded>
  );
}
