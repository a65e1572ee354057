/** The entry points of the New flow. To add a source, list its page here, and end that page with `progressLink`. */
import type { LinkOptions } from "@tanstack/react-router";
import type { Needs } from "../../api/me";
import type { Deployment } from "../../api/types";
import type { Action } from "../../ui/action";
import type { IconName } from "../../ui/icons";
import type { Crumb } from "../../ui/page-header";

export const SOURCES: { label: string; description: string; icon: IconName; link: LinkOptions }[] = [
  { label: "Git repository", description: "Build from source, and deploy every push. No project file is needed.", icon: "pipelines", link: { to: "/new/git" } },
  { label: "Image", description: "Run a container image from a registry.", icon: "services", link: { to: "/new/image" } },
  { label: "Compose file", description: "Paste or upload a Docker Compose file, and deploy its services.", icon: "upload", link: { to: "/new/compose" } },
  { label: "Template", description: "Install a ready-made application, with generated passwords.", icon: "download", link: { to: "/new/template" } },
  { label: "Project file", description: "Upload a folder, open an optimus.toml or start from a sample.", icon: "folder", link: { to: "/deploy" } },
  { label: "Database", description: "Run PostgreSQL, MariaDB, Valkey or Redis, with backups.", icon: "databases", link: { to: "/new/database" } },
  { label: "Worker", description: "Run a background process from a service's build.", icon: "activity", link: { to: "/new/worker" } },
  { label: "Cron job", description: "Run a command from a service's build on a schedule.", icon: "jobs", link: { to: "/new/cron" } },
];

/** The permission for entering the flow. Each form then checks the project and environment that the user enters. */
export const needsDeploy = (project?: string): Needs => ["deploy", { project }, { anyPart: true }];

export const NEW_ACTION: Action = { label: "New", icon: "plus", needs: needsDeploy(), link: { to: "/new" } };
/** The same action for an empty state, where it needs a longer label. */
export const DEPLOY_ACTION: Action = { ...NEW_ACTION, label: "Deploy an application" };
export const NEW_BREADCRUMB: Crumb[] = [{ label: "New", link: { to: "/new" } }];

/** Links to the last step, which follows the deployments of one environment until their services can be visited. */
export const progressLink = (deployments: Deployment[]): LinkOptions => ({
  to: "/new/progress",
  search: { project: deployments[0]?.project, environment: deployments[0]?.environment, deployments: deployments.map(({ id }) => id).join(",") },
});
