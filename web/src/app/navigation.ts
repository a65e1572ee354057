import type { Me } from "../api/types";
import type { IconName } from "../ui/icons";

interface Section {
  to: string;
  label: string;
  icon: IconName;
  /** The key that follows `g` in the page's shortcut. */
  key: string;
  /** Set for the pages that the sidebar lists under More. */
  group?: string;
  /** Set if the project and environment do not apply to the page. */
  clusterWide?: boolean;
  /** The page is hidden from users who have none of these permissions cluster-wide. */
  permissions?: readonly [string, ...string[]];
}

const LIST = [
  { to: "/", label: "Projects", icon: "folder", key: "h" },
  { to: "/services", label: "Services", icon: "services", key: "s" },
  { to: "/databases", label: "Databases", icon: "databases", key: "t" },
  { to: "/jobs", label: "Jobs", icon: "jobs", key: "j" },
  { to: "/deployments", label: "Deployments", icon: "deployments", key: "d" },
  { to: "/pipelines", label: "Pipelines", icon: "pipelines", key: "p" },
  { to: "/logs", label: "Logs", icon: "logs", key: "g" },
  { to: "/domains", label: "Domains", icon: "globe", key: "m" },
  { to: "/alerts", label: "Alerts", icon: "bell", key: "l" },
  { to: "/environments", label: "Environments", icon: "environments", key: "v", group: "Operations" },
  { to: "/secrets", label: "Secrets", icon: "secrets", key: "x", group: "Operations" },
  { to: "/backups", label: "Backups", icon: "backups", key: "b", group: "Operations" },
  { to: "/events", label: "Events", icon: "activity", key: "e", group: "Operations" },
  { to: "/council", label: "Council", icon: "council", key: "c", group: "Operations" },
  { to: "/overview", label: "Overview", icon: "overview", key: "o", group: "Cluster" },
  { to: "/nodes", label: "Nodes", icon: "nodes", key: "n", group: "Cluster", clusterWide: true, permissions: ["nodes"] },
  { to: "/resources", label: "Resources", icon: "resources", key: "r", group: "Cluster" },
  { to: "/access", label: "Access", icon: "access", key: "a", group: "Cluster", clusterWide: true },
  { to: "/audit", label: "Audit log", icon: "audit", key: "u", group: "Cluster", clusterWide: true, permissions: ["audit"] },
  { to: "/settings", label: "Settings", icon: "settings", key: ",", group: "Cluster", clusterWide: true, permissions: ["cluster:view", "cluster:admin", "webhooks", "nodes", "metrics:view"] },
] as const satisfies readonly Section[];

/** The pages in the sidebar, in order. */
export const SECTIONS: readonly (Section & { to: (typeof LIST)[number]["to"] })[] = LIST;

/** Returns the section that a path belongs to. */
export function sectionOf(pathname: string) {
  const root = `/${pathname.split("/")[1]}`;
  return SECTIONS.find(({ to }) => to === (root === "/builds" ? "/deployments" : root));
}

export const isHidden = ({ permissions }: Section, me?: Me) => !!permissions && !!me && !permissions.some((permission) => me.permissions.includes(permission));

/** Returns whether a path is a form of the New flow. Its last page only shows progress. */
export const isNewForm = (pathname: string) => /^\/new(\/(?!progress)|$)/.test(pathname);

/** Other destinations that the command palette offers. */
export const SUBPAGES = [
  { label: "New service", to: "/new", tab: undefined },
  { label: "Deploy a git repository", to: "/new/git", tab: undefined },
  { label: "Deploy an image", to: "/new/image", tab: undefined },
  { label: "Deploy a Compose file", to: "/new/compose", tab: undefined },
  { label: "Install a template", to: "/new/template", tab: undefined },
  { label: "Deploy a folder or project file", to: "/deploy", tab: undefined },
  { label: "Create a database", to: "/new/database", tab: undefined },
  { label: "Create a worker", to: "/new/worker", tab: undefined },
  { label: "Create a cron job", to: "/new/cron", tab: undefined },
  { label: "Alert rules", to: "/alerts", tab: "rules" },
  { label: "Silences", to: "/alerts", tab: "silences" },
  { label: "Notification receivers", to: "/alerts", tab: "receivers" },
  { label: "Builds", to: "/deployments", tab: "builds" },
  { label: "Preview environments", to: "/pipelines", tab: "previews" },
  { label: "Git repositories", to: "/pipelines", tab: "repositories" },
  { label: "TLS certificates", to: "/domains", tab: "certificates" },
  { label: "Ingress settings", to: "/domains", tab: "ingress" },
  { label: "Past recommendations", to: "/council", tab: "history" },
  { label: "Self-healing", to: "/council", tab: "healing" },
  { label: "Right-sizing", to: "/resources", tab: "sizing" },
  { label: "Forecasts", to: "/resources", tab: "forecasts" },
  { label: "Quotas", to: "/resources", tab: "quotas" },
  { label: "Node pools", to: "/resources", tab: "pools" },
  { label: "Volumes", to: "/resources", tab: "volumes" },
  { label: "Invitations", to: "/access", tab: "invitations" },
  { label: "Roles", to: "/access", tab: "roles" },
  { label: "API keys", to: "/access", tab: "keys" },
  { label: "Sessions and password", to: "/access", tab: "sessions" },
  { label: "Two-factor login", to: "/access", tab: "sessions" },
  { label: "Identity providers", to: "/access", tab: "providers" },
  { label: "Check permissions", to: "/access", tab: "check" },
  { label: "Servers", to: "/settings", tab: undefined },
  { label: "Certificates and keys", to: "/settings", tab: "keys" },
  { label: "Webhooks", to: "/settings", tab: "webhooks" },
  { label: "Git hosts", to: "/settings", tab: "git" },
  { label: "Template sources", to: "/settings", tab: "templates" },
  { label: "Rebalancing", to: "/settings", tab: "rebalancing" },
] as const;

/** Other words that users search for, by the label of a page or an action. */
export const KEYWORDS: Record<string, string> = {
  Access: "team members users people",
  "Add domain": "dns hostname url",
  "Create a database": "postgres mysql mariadb redis valkey",
  "Create a worker": "background queue",
  Domains: "dns ssl https",
  "Git hosts": "github gitlab gitea token",
  Invitations: "invite team members",
  Jobs: "cron schedule",
  "Manage project": "settings members delete",
  "Notification receivers": "slack discord email",
  "Preview environments": "pull request pr",
  Restart: "redeploy",
  "Roll back": "rollback revert undo",
  "Run pipeline": "redeploy rebuild",
  Scale: "replicas instances",
  Secrets: "env variables passwords",
  "Open terminal": "shell ssh exec",
  "Two-factor login": "2fa mfa totp",
};
