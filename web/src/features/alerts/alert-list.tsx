import { Link } from "@tanstack/react-router";
import { useState } from "react";
import { useMay } from "../../api/me";
import type { Alert, Page } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { all, among, is } from "../../lib/filter";
import { count, humane } from "../../lib/format";
import { ActionButton, ActionMenu } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Button, buttonClass } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { Message } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { acknowledgeAction, silenceAlertAction, silenceNodeAction } from "./alert-actions";
import { EVALUATION_MS, groupAlerts, nodeName } from "./alerts";
import { AlertBadge, AlertSubject, SeverityTag } from "./parts";

const MAX_ACTIVE = 200;
const MAX_RESOLVED = 25;
/** A larger group is collapsed to this many alerts. */
const GROUP_ROWS = 5;

const STATES = [
  { value: "all", label: "All" },
  { value: "firing", label: "Firing" },
  { value: "pending", label: "Pending" },
  { value: "no_data", label: "No data" },
] as const;

function AlertRow({ alert, showSubject }: { alert: Alert; showSubject: boolean }) {
  const actions = [acknowledgeAction(alert), silenceAlertAction(alert)];
  return (
    <li className="flex flex-wrap items-start gap-x-3 gap-y-1 border-t border-line px-4 py-2.5 text-sm first:border-t-0">
      <span className="w-22 shrink-0 max-sm:flex-1">
        <AlertBadge alert={alert} />
      </span>
      <div className="min-w-0 flex-1 max-sm:order-last max-sm:basis-full">
        <div className="flex min-h-6 flex-wrap items-center gap-x-2 gap-y-1 wrap-anywhere">
          <Link to="/alerts" search={(search) => ({ ...search, id: alert.id, range: undefined })} className="name-link py-0.5">
            {alert.rule}
          </Link>
          {showSubject && <span className="text-soft">{alert.subject}</span>}
          <SeverityTag severity={alert.severity} />
          {alert.acknowledged && <Tag>Acknowledged</Tag>}
          {alert.silenced_until && <Tag>Silenced</Tag>}
        </div>
        <p className="line-clamp-2 text-soft wrap-anywhere" title={humane(alert.summary)}>
          <Message>{alert.summary}</Message>
        </p>
      </div>
      <span className="text-xs leading-6 text-soft">
        <Time at={alert.ended_at ?? alert.started_at} />
      </span>
      <span className="-my-0.5 -mr-1.5 empty:hidden">
        <ActionMenu label={`Actions for ${alert.rule} on ${alert.subject}`} actions={actions} button={{ variant: "ghost", size: "sm" }} />
      </span>
    </li>
  );
}

function AlertGroup({ group, alerts }: { group: string; alerts: Alert[] }) {
  const [expanded, setExpanded] = useState(false);
  const node = nodeName(group);
  return (
    <div className="border-t border-line first:border-t-0">
      <div className="flex min-h-9 flex-wrap items-center gap-x-2 border-b border-line bg-subtle px-4 py-1 text-sm">
        <h3 className="min-w-0 wrap-anywhere">
          {node && <span className="text-soft">Node </span>}
          <AlertSubject subject={group} />
        </h3>
        <span className="flex-1 text-xs whitespace-nowrap text-soft">{alerts.length > 1 && count(alerts.length, "alert", "alerts")}</span>
        {node && <ActionButton action={silenceNodeAction(node)} variant="ghost" size="sm" />}
      </div>
      <ul aria-label={`Alerts of ${group}`}>
        {alerts.slice(0, expanded ? undefined : GROUP_ROWS).map((alert) => (
          <AlertRow key={alert.id} alert={alert} showSubject={alert.subject !== group} />
        ))}
      </ul>
      {alerts.length > GROUP_ROWS && (
        <div className="border-t border-line px-2 py-1.5">
          <Button variant="ghost" size="sm" aria-expanded={expanded} onClick={() => setExpanded(!expanded)}>
            {expanded ? "Show fewer alerts" : `Show all ${alerts.length} alerts`}
          </Button>
        </div>
      )}
    </div>
  );
}

function NoReceiversBanner() {
  const receivers = useGet<Page<unknown>>(useMay(["webhooks"]) ? "/v1/notification-receivers" : undefined, { page_size: 1, fields: "name" }).data;
  if (receivers?.items.length !== 0) return null;
  const link = (
    <Link to="/alerts" search={{ tab: "receivers" }} className={buttonClass()}>
      Set up notifications
    </Link>
  );
  return (
    <Banner title="Notifications are not set up" actions={link}>
      Add a receiver to get alerts in a chat, by e-mail or in Alertmanager.
    </Banner>
  );
}

export function AlertList({ find, state: requested }: { find?: string; state?: string }) {
  const scope = useScope();
  const setSearch = useSetSearch();
  const state = selectedOption(STATES, requested);
  const matches = among(["rule", "subject", "group", "summary"], find);
  const filter = all(matches, state !== "all" && is("state", state));
  const active = useGet<Page<Alert>>("/v1/alerts", { ...scope, filter, page_size: MAX_ACTIVE }, EVALUATION_MS);
  const resolved = useGet<Page<Alert>>("/v1/alerts", { ...scope, resolved: true, filter: all(matches, is("state", "resolved")), page_size: MAX_RESOLVED }).data;
  const empty = filter ? (
    <EmptyState title="No matching alerts" />
  ) : (
    <EmptyState icon="success" title="No active alerts">
      The rules are checked every 10 seconds.
    </EmptyState>
  );
  return (
    <>
      <NoReceiversBanner />
      <Toolbar>
        <SearchInput label="Search alerts" value={find} onChange={(text) => setSearch({ find: text })} />
        <SegmentedControl label="State" options={STATES} value={state} onChange={(next) => setSearch({ state: next === "all" ? undefined : next })} />
      </Toolbar>
      <Card title="Active alerts" flush footer={active.data?.next_page_token && `Showing the ${MAX_ACTIVE} most urgent alerts. Search or select a project to see others.`}>
        <Loaded of={active}>{({ items }) => (items.length === 0 ? empty : groupAlerts(items).map((group) => <AlertGroup key={group.group} {...group} />))}</Loaded>
      </Card>
      {state === "all" && !!resolved?.items.length && (
        <Card title="Recently resolved" flush footer={resolved.next_page_token && `Showing the latest ${MAX_RESOLVED}. Search to find older alerts.`}>
          <ul aria-label="Recently resolved alerts">
            {resolved.items.map((alert) => (
              <AlertRow key={alert.id} alert={alert} showSubject />
            ))}
          </ul>
        </Card>
      )}
    </>
  );
}
