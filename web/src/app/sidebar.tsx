import { Link, useLocation, useNavigate, useParams } from "@tanstack/react-router";
import { useState } from "react";
import { workloadPath } from "../api/client";
import { useMe } from "../api/me";
import type { Workload } from "../api/types";
import { FiringAlerts } from "../features/alerts/firing-alerts";
import { Button } from "../ui/button";
import { Icon, Mark } from "../ui/icons";
import { Menu, MenuItem, MenuSeparator } from "../ui/menu";
import { useGet } from "../ui/query";
import { isHidden, SECTIONS, sectionOf } from "./navigation";
import { useScope } from "./scope";

const GROUPS = [...new Set(SECTIONS.flatMap((section) => section.group ?? []))];
const ENTRY = "flex min-h-8 w-full items-center gap-2.5 rounded-md px-2.5 max-lg:min-h-9";

interface SidebarProps {
  onShowShortcuts: () => void;
  onLogOut: () => void;
  /** Set when the sidebar is a drawer on a narrow screen. */
  onClose?: () => void;
}

/** A database and a job have the same path as a service, so their section depends on the workload. */
function useCurrentSection() {
  const pathname = useLocation({ select: (location) => location.pathname });
  const { project, environment, workload } = useParams({ strict: false });
  const isWorkload = pathname.startsWith("/services/") && project && environment && workload;
  const spec = useGet<Workload>(isWorkload ? workloadPath({ project, environment, workload }) : undefined).data?.spec;
  return sectionOf(spec?.database ? "/databases" : spec?.kind === "job" ? "/jobs" : pathname);
}

function Navigation({ onClose }: Pick<SidebarProps, "onClose">) {
  const me = useMe();
  const { project } = useScope();
  const current = useCurrentSection();
  const [expanded = !!current?.group, setExpanded] = useState<boolean>();
  const entries = (group?: string) => (
    <ul aria-label={group} className="space-y-px">
      {SECTIONS.filter((section) => section.group === group && !isHidden(section, me)).map(({ to, label, icon }) => {
        const isCurrent = to === current?.to;
        return (
          <li key={to}>
            <Link to={to} activeOptions={{ exact: true, includeSearch: false }} aria-current={isCurrent ? "page" : undefined} onClick={onClose} className={`${ENTRY} ${isCurrent ? "bg-accent-soft font-medium text-accent" : "hover:bg-subtle"}`}>
              <Icon name={icon} className={`size-4 ${isCurrent ? "" : "text-soft"}`} />
              {to === "/" && project ? "Project" : label}
              {to === "/alerts" && <FiringAlerts />}
            </Link>
          </li>
        );
      })}
    </ul>
  );
  return (
    <nav aria-label="Main" className="min-h-0 flex-1 space-y-2 overflow-y-auto px-3 py-2">
      {entries()}
      <button type="button" aria-expanded={expanded} onClick={() => setExpanded(!expanded)} className={`${ENTRY} text-soft hover:bg-subtle`}>
        <Icon name={expanded ? "down" : "right"} />
        More
      </button>
      {expanded &&
        GROUPS.map((group) => (
          <div key={group}>
            <div className="mb-1 px-2.5 text-xs font-medium text-soft">{group}</div>
            {entries(group)}
          </div>
        ))}
    </nav>
  );
}

export function Sidebar({ onShowShortcuts, onLogOut, onClose }: SidebarProps) {
  return (
    <div className="flex h-dvh flex-col">
      <div className="flex h-13 shrink-0 items-center gap-2.5 pr-3 pl-5">
        <Link to="/" search={{ project: undefined }} activeOptions={{ exact: true }} onClick={onClose} className="mr-auto flex items-center gap-2.5 rounded-md text-lg font-semibold tracking-tight">
          <Mark className="size-5.5" />
          Optimus
        </Link>
        {onClose && <Button variant="ghost" icon="close" aria-label="Close navigation" onClick={onClose} />}
      </div>
      <Navigation onClose={onClose} />
      <div className="border-t border-line p-2">
        <UserMenu onShowShortcuts={onShowShortcuts} onLogOut={onLogOut} />
      </div>
    </div>
  );
}

function UserMenu({ onShowShortcuts, onLogOut }: SidebarProps) {
  const me = useMe();
  const navigate = useNavigate();
  const name = me ? (me.user ?? "Admin token") : "Account";
  const children = (
    <>
      <span
        aria-hidden="true"
        data-initial={name[0]}
        className="grid size-6.5 shrink-0 place-content-center rounded-full bg-accent-soft text-xs font-semibold text-accent uppercase before:content-[attr(data-initial)]"
      />
      <span className="ml-1 flex-1 truncate text-left text-text">{name}</span>
      <Icon name="selector" className="size-3.5" />
    </>
  );
  return (
    <Menu label={`User menu: ${name}`} align="start" button={{ variant: "ghost", size: "lg", className: "w-full px-2!", children }}>
      <MenuItem icon="access" onSelect={() => void navigate({ to: "/access", search: { tab: "sessions" } })}>
        Sessions and password
      </MenuItem>
      <MenuItem icon="keyboard" onSelect={onShowShortcuts}>
        Keyboard shortcuts
      </MenuItem>
      <MenuSeparator />
      <MenuItem icon="logout" onSelect={onLogOut}>
        Log out
      </MenuItem>
    </Menu>
  );
}
