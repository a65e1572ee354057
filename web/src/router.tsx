/** The routes and their URL parameters. Pages are loaded lazily, except for the list of projects and the login page. */
import { createRootRoute, createRoute, createRouter, lazyRouteComponent, Outlet, parseSearchWith, redirect } from "@tanstack/react-router";
import { NotFoundPage, PageError } from "./app/error-pages";
import type { Scope } from "./app/scope";
import { Shell } from "./app/shell";
import { hasUrlCredential } from "./features/auth/credentials";
import { LoginPage } from "./features/auth/login-page";
import { LOG_PARAMETERS } from "./features/logs/log-parameters";
import { HomePage } from "./features/projects/home-page";

const text = (value: unknown) => (typeof value === "string" && value !== "" ? value : typeof value === "number" ? String(value) : undefined);

/** Declares a route's URL parameters. A URL is untrusted input, so values other than text are dropped. */
const only =
  <const K extends string>(...names: K[]) =>
  (search: Record<string, unknown>) =>
    Object.fromEntries(names.filter((name) => name in search).map((name) => [name, text(search[name])])) as { [name in K]?: string };

const root = createRootRoute({ component: Outlet });
const login = createRoute({ getParentRoute: () => root, path: "/login", component: LoginPage });
const admit = createRoute({ getParentRoute: () => root, path: "/admit", component: lazyRouteComponent(() => import("./features/auth/admit-page"), "AdmitPage") });
const invite = createRoute({ getParentRoute: () => root, path: "/invite", component: lazyRouteComponent(() => import("./features/auth/invite-page"), "InvitePage") });
const siteLogin = createRoute({ getParentRoute: () => root, path: "/site-login", component: lazyRouteComponent(() => import("./features/auth/site-login-page"), "SiteLoginPage") });
const twoFactor = createRoute({ getParentRoute: () => root, path: "/two-factor", component: lazyRouteComponent(() => import("./features/auth/two-factor-page"), "TwoFactorPage") });
const shell = createRoute({
  getParentRoute: () => root,
  id: "shell",
  component: Shell,
  validateSearch: only("project", "environment"),
  search: {
    middlewares: [
      // Every link keeps the selected project and environment, unless it sets `project` itself.
      ({ search, next }) => {
        const result = next(search);
        const { project, environment } = search as Scope;
        return "project" in result ? result : { project, environment, ...result };
      },
    ],
  },
  // A login link must be redeemed before any page sends a request.
  beforeLoad: () => {
    if (hasUrlCredential()) throw redirect({ to: "/login" });
  },
});
const getParentRoute = () => shell;
const list = only("project", "environment", "find", "order");
const home = only("project", "environment", "find");

const pages = [
  createRoute({ getParentRoute, path: "/", validateSearch: home, component: HomePage }),
  createRoute({ getParentRoute, path: "/overview", validateSearch: only("project", "environment", "range"), component: lazyRouteComponent(() => import("./features/overview/overview-page"), "OverviewPage") }),
  createRoute({
    getParentRoute,
    path: "/services",
    validateSearch: only("project", "environment", "state", "kind", "find", "order"),
    component: lazyRouteComponent(() => import("./features/services/services-page"), "ServicesPage"),
  }),
  createRoute({
    getParentRoute,
    path: "/services/$project/$environment/$workload",
    validateSearch: only("tab", "copy", "from", "to", "range", "at", ...LOG_PARAMETERS),
    component: lazyRouteComponent(() => import("./features/service/service-page"), "ServicePage"),
  }),
  createRoute({ getParentRoute, path: "/deploy", validateSearch: only("project", "environment", "workload", "begin"), component: lazyRouteComponent(() => import("./features/deploy/deploy-page"), "DeployPage") }),
  createRoute({ getParentRoute, path: "/deployments", validateSearch: only("tab", "project", "environment", "workload", "state", "find"), component: lazyRouteComponent(() => import("./features/deployments/deployments-page"), "DeploymentsPage") }),
  createRoute({ getParentRoute, path: "/deployments/$id", validateSearch: only("with"), component: lazyRouteComponent(() => import("./features/deployments/deployment-page"), "DeploymentPage") }),
  createRoute({ getParentRoute, path: "/builds/$id", component: lazyRouteComponent(() => import("./features/builds/build-page"), "BuildPage") }),
  createRoute({ getParentRoute, path: "/pipelines", validateSearch: only("tab", "state", "find"), component: lazyRouteComponent(() => import("./features/pipelines/pipelines-page"), "PipelinesPage") }),
  createRoute({ getParentRoute, path: "/pipelines/$project/$number", validateSearch: only("stage"), component: lazyRouteComponent(() => import("./features/pipelines/run-page"), "RunPage") }),
  createRoute({ getParentRoute, path: "/new", component: lazyRouteComponent(() => import("./features/new/new-page"), "NewPage") }),
  createRoute({ getParentRoute, path: "/new/git", component: lazyRouteComponent(() => import("./features/new/git-page"), "GitPage") }),
  createRoute({ getParentRoute, path: "/new/image", component: lazyRouteComponent(() => import("./features/new/image-page"), "ImagePage") }),
  createRoute({ getParentRoute, path: "/new/compose", validateSearch: only("project", "environment", "template"), component: lazyRouteComponent(() => import("./features/new/compose-page"), "ComposePage") }),
  createRoute({ getParentRoute, path: "/new/template", validateSearch: only("find"), component: lazyRouteComponent(() => import("./features/templates/templates-page"), "TemplatesPage") }),
  createRoute({ getParentRoute, path: "/new/database", component: lazyRouteComponent(() => import("./features/databases/create-page"), "CreateDatabasePage") }),
  createRoute({ getParentRoute, path: "/new/worker", component: lazyRouteComponent(() => import("./features/new/follower-page"), "WorkerPage") }),
  createRoute({ getParentRoute, path: "/new/cron", component: lazyRouteComponent(() => import("./features/new/follower-page"), "CronJobPage") }),
  createRoute({ getParentRoute, path: "/projects/$project/settings", component: lazyRouteComponent(() => import("./features/projects/settings-page"), "ProjectSettingsPage") }),
  createRoute({ getParentRoute, path: "/new/progress", validateSearch: only("deployments", "repository", "after"), component: lazyRouteComponent(() => import("./features/new/progress-page"), "ProgressPage") }),
  createRoute({ getParentRoute, path: "/databases", validateSearch: list, component: lazyRouteComponent(() => import("./features/databases/databases-page"), "DatabasesPage") }),
  createRoute({ getParentRoute, path: "/jobs", validateSearch: list, component: lazyRouteComponent(() => import("./features/jobs/jobs-page"), "JobsPage") }),
  createRoute({ getParentRoute, path: "/domains", validateSearch: only("tab", "find", "host"), component: lazyRouteComponent(() => import("./features/domains/domains-page"), "DomainsPage") }),
  createRoute({ getParentRoute, path: "/nodes", validateSearch: only("view", "state", "find", "order", "zoom"), component: lazyRouteComponent(() => import("./features/nodes/nodes-page"), "NodesPage") }),
  createRoute({ getParentRoute, path: "/nodes/$node", validateSearch: only("range"), component: lazyRouteComponent(() => import("./features/nodes/node-page"), "NodePage") }),
  createRoute({
    getParentRoute,
    path: "/resources",
    validateSearch: only("tab", "of", "by", "range"),
    component: lazyRouteComponent(() => import("./features/resources/resources-page"), "ResourcesPage"),
  }),
  createRoute({
    getParentRoute,
    path: "/secrets",
    validateSearch: list,
    component: lazyRouteComponent(() => import("./features/secrets/secrets-page"), "SecretsPage"),
  }),
  createRoute({ getParentRoute, path: "/alerts", validateSearch: only("tab", "id", "find", "state", "range"), component: lazyRouteComponent(() => import("./features/alerts/alerts-page"), "AlertsPage") }),
  createRoute({ getParentRoute, path: "/logs", validateSearch: only("project", "environment", "workload", ...LOG_PARAMETERS), component: lazyRouteComponent(() => import("./features/logs/logs-page"), "LogsPage") }),
  createRoute({ getParentRoute, path: "/events", validateSearch: only("find", "type"), component: lazyRouteComponent(() => import("./features/events/events-page"), "EventsPage") }),
  createRoute({
    getParentRoute,
    path: "/environments",
    validateSearch: only("project", "from", "to"),
    component: lazyRouteComponent(() => import("./features/environments/environments-page"), "EnvironmentsPage"),
  }),
  createRoute({ getParentRoute, path: "/council", validateSearch: only("tab", "status", "id"), component: lazyRouteComponent(() => import("./features/council/council-page"), "CouncilPage") }),
  createRoute({ getParentRoute, path: "/backups", validateSearch: list, component: lazyRouteComponent(() => import("./features/backups/backups-page"), "BackupsPage") }),
  createRoute({
    getParentRoute,
    path: "/access",
    validateSearch: only("tab", "user", "permission", "in"),
    component: lazyRouteComponent(() => import("./features/access/access-page"), "AccessPage"),
  }),
  createRoute({ getParentRoute, path: "/audit", validateSearch: only("user", "row", "find"), component: lazyRouteComponent(() => import("./features/audit/audit-page"), "AuditPage") }),
  createRoute({ getParentRoute, path: "/settings", validateSearch: only("tab"), component: lazyRouteComponent(() => import("./features/settings/settings-page"), "SettingsPage") }),
  createRoute({ getParentRoute, path: "$", component: NotFoundPage }),
] as const;

/** Keeps a hexadecimal ID such as `1234567890e1` as text, although it is also a JSON number. */
const parseSearch = parseSearchWith((value) => (/^\d+e\d+$/.test(value) ? value : JSON.parse(value)));

export const router = createRouter({ routeTree: root.addChildren([login, admit, invite, siteLogin, twoFactor, shell.addChildren(pages)]), parseSearch, scrollRestoration: true, defaultPreload: "intent", defaultErrorComponent: PageError });

declare module "@tanstack/react-router" {
  interface Register {
    router: typeof router;
  }
}
