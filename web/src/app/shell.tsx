import { useQueryClient } from "@tanstack/react-query";
import { Outlet, useLocation, useMatches } from "@tanstack/react-router";
import { lazy, Suspense, useEffect, useState } from "react";
import { latestIndex } from "../api/client";
import { start, stop } from "../api/live";
import { useDenied, useMe, useScopesWith } from "../api/me";
import { refresh } from "../api/refresh";
import { touches } from "../api/touch";
import type { Me } from "../api/types";
import { useLogOut } from "../features/auth/session";
import { needsDeploy } from "../features/new/sources";
import { ActionHost } from "../ui/action/host";
import { Button } from "../ui/button";
import { Card } from "../ui/card";
import { Kbd } from "../ui/code";
import type { ComboboxOption } from "../ui/combobox";
import { Modal } from "../ui/dialog";
import { EmptyState } from "../ui/empty-state";
import { Menu, MenuItem } from "../ui/menu";
import { PageHeader } from "../ui/page-header";
import { Permitted } from "../ui/permitted";
import { isRefused, useGet } from "../ui/query";
import { Skeleton } from "../ui/skeleton";
import { isDark, setTheme, THEMES, useTheme } from "../ui/theme";
import { Toaster } from "../ui/toast";
import { CommandPalette } from "./command-palette";
import { ConnectionBanner, ConnectionStatus } from "./connection";
import { isHidden, isNewForm, sectionOf } from "./navigation";
import { ScopeSwitcher } from "./scope-switcher";
import { MODIFIER, ShortcutsDialog, useShortcuts } from "./shortcuts";
import { Sidebar } from "./sidebar";

const NoAccessPage = lazy(() => import("../features/auth/no-access-page").then((module) => ({ default: module.NoAccessPage })));

const THEME_ITEMS = { system: { label: "System", icon: "monitor" }, light: { label: "Light", icon: "sun" }, dark: { label: "Dark", icon: "moon" } } as const;

function ThemeMenu() {
  const selected = useTheme();
  return (
    <Menu label="Theme" button={{ variant: "ghost", icon: "theme" }}>
      {THEMES.map((theme) => (
        <MenuItem key={theme} icon={THEME_ITEMS[theme].icon} checked={theme === selected} onSelect={() => setTheme(theme)}>
          {THEME_ITEMS[theme].label}
        </MenuItem>
      ))}
    </Menu>
  );
}

/** Refetches the queries that incoming events affect. */
function useLiveUpdates(enabled: boolean) {
  const client = useQueryClient();
  useEffect(() => {
    if (!enabled) return;
    // Denied queries are retried only when the stream restarts, which happens when the user's roles change.
    start((subjects) => refresh(client, ({ queryKey: [path], state }) => !(subjects && isRefused(state.error)) && touches(String(path), subjects)), latestIndex());
    return stop;
  }, [client, enabled]);
}

/** Surrounds every page that requires a session. It waits for the user's roles, which decide what the pages request. */
export function Shell() {
  const me = useGet<Me>("/v1/me");
  const roles = useGet("/v1/roles");
  const visible = useScopesWith("view");
  const placeholder = <Skeleton className="m-6 h-40" />;
  // A cluster-wide role such as an auditor's may have pages of its own, even without `view`.
  const hasPages = !!me.data?.permissions.length;
  if (me.data && visible?.length === 0 && !hasPages) {
    return (
      <Suspense fallback={placeholder}>
        <NoAccessPage me={me.data} />
      </Suspense>
    );
  }
  // If the roles cannot be loaded, each page reports its own errors.
  return visible || me.errorUpdateCount + roles.errorUpdateCount > 0 ? <Frame /> : placeholder;
}

function CurrentPage() {
  // The location changes before the outlet does, which would briefly render the hidden page that the user is leaving.
  const pathname = useMatches({ select: (matches) => matches.at(-1)?.pathname ?? "/" });
  const me = useMe();
  const section = sectionOf(pathname);
  const deployDenied = useDenied(needsDeploy());
  if (deployDenied && isNewForm(pathname)) {
    return (
      <>
        <PageHeader title="New" />
        <Card flush>
          <EmptyState icon="shield" title="You cannot deploy">
            {deployDenied}. Ask an administrator for a role that has it, such as developer.
          </EmptyState>
        </Card>
      </>
    );
  }
  if (!section?.permissions || !isHidden(section, me)) return <Outlet />;
  return (
    <>
      <PageHeader title={section.label} />
      <Permitted permission={section.permissions[0]} what="this page" />
    </>
  );
}

function Frame() {
  const pathname = useLocation({ select: (location) => location.pathname });
  const [overlay, setOverlay] = useState<"palette" | "shortcuts" | "navigation">();
  const close = () => setOverlay(undefined);
  // Without the event stream, the pages poll.
  const hasStream = useScopesWith("events")?.length !== 0;
  useLiveUpdates(hasStream);
  useShortcuts(setOverlay);
  // biome-ignore lint/correctness/useExhaustiveDependencies: The drawer closes whenever the path changes.
  useEffect(() => setOverlay((current) => (current === "navigation" ? undefined : current)), [pathname]);
  const logOut = useLogOut();
  const sidebar = { onShowShortcuts: () => setOverlay("shortcuts"), onLogOut: () => void logOut() };
  const commands: ComboboxOption[] = [
    { label: "Toggle light or dark theme", icon: "theme", detail: "Command", onSelect: () => setTheme(isDark() ? "light" : "dark") },
    { label: "Show keyboard shortcuts", icon: "keyboard", detail: "Command", onSelect: sidebar.onShowShortcuts },
    { label: "Log out", icon: "logout", detail: "Command", onSelect: sidebar.onLogOut },
  ];
  return (
    <div className="min-h-dvh lg:grid lg:grid-cols-[13.5rem_minmax(0,1fr)]">
      <a href="#main" className="fixed -top-20 left-2 z-30 rounded-md bg-card px-3 py-2 focus:top-2 focus:shadow-overlay">
        Skip to content
      </a>
      <aside aria-label="Sidebar" className="border-r border-line bg-card max-lg:hidden">
        <div className="sticky top-0">
          <Sidebar {...sidebar} />
        </div>
      </aside>
      <div className="min-w-0">
        <header className="sticky top-0 z-20 flex h-13 items-center gap-1 border-b border-line bg-card px-2 md:px-4">
          <Button variant="ghost" icon="menu" aria-label="Open navigation" className="lg:hidden" onClick={() => setOverlay("navigation")} />
          <ScopeSwitcher />
          <span className="flex-1" />
          {hasStream && <ConnectionStatus />}
          <Button variant="ghost" icon="search" aria-label="Search" className="md:hidden" onClick={() => setOverlay("palette")} />
          <Button icon="search" className="w-56 pr-1.5! font-normal! text-soft! max-md:hidden" onClick={() => setOverlay("palette")}>
            <span className="flex-1 text-left">Search</span>
            <Kbd>{`${MODIFIER} K`}</Kbd>
          </Button>
          <ThemeMenu />
        </header>
        <main id="main" className="mx-auto max-w-[96rem] p-4 md:p-6">
          {hasStream && <ConnectionBanner />}
          <CurrentPage />
        </main>
      </div>
      {overlay === "navigation" && (
        <Modal aria-label="Navigation" closedby="any" onClose={close} className="h-dvh max-h-none w-68 border-r border-line bg-card shadow-overlay">
          <Sidebar {...sidebar} onClose={close} />
        </Modal>
      )}
      {overlay === "palette" && <CommandPalette commands={commands} onClose={close} />}
      {overlay === "shortcuts" && <ShortcutsDialog onClose={close} />}
      <ActionHost />
      <Toaster />
    </div>
  );
}
