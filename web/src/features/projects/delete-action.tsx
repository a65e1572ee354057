/** Deletes a project step by step, with the requests that also delete its parts. An interrupted deletion can be repeated. */
import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { useRef } from "react";
import { get, send } from "../../api/client";
import type { Environment, Page, Secret, Volume } from "../../api/types";
import { is } from "../../lib/filter";
import type { Action } from "../../ui/action";
import { Banner, ErrorBanner } from "../../ui/banner";
import { DescriptionList } from "../../ui/card";
import { ConfirmName } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { isMissing, Loaded } from "../../ui/query";
import { environmentPath } from "../environments/actions";
import { finish } from "../environments/stack-actions";
import { disconnectRequest } from "../pipelines/connect-request";
import { isUserSecret } from "../secrets/write-guard";

const ignoreMissing = (error: unknown) => (isMissing(error) ? undefined : Promise.reject(error));

async function listAll<T extends { project: string }>(path: string, project: string, signal: AbortSignal) {
  const items: T[] = [];
  for (let page_token: string | null | undefined; ; ) {
    const page: Page<T> = await get(path, { filter: is("project", project), page_size: 200, page_token }, signal);
    items.push(...page.items.filter((item) => item.project === project));
    page_token = page.next_page_token;
    if (!page_token) return items;
  }
}

async function partsOf(project: string, signal: AbortSignal) {
  const [repositories, environments, volumes, secrets] = await Promise.all([
    listAll<{ project: string; url: string }>("/v1/repositories", project, signal),
    listAll<Environment>("/v1/envs", project, signal),
    listAll<Volume>("/v1/volumes", project, signal),
    listAll<Secret>("/v1/secrets", project, signal),
  ]);
  return { repositories, environments, volumes, secrets: secrets.filter(isUserSecret) };
}

type Parts = Awaited<ReturnType<typeof partsOf>>;

function Fields({ project, onListed }: { project: string; onListed: (parts: Parts) => void }) {
  const query = useQuery({ queryKey: [`/v1/projects/${project}/parts`, 0], queryFn: ({ signal }) => partsOf(project, signal), staleTime: "static", gcTime: 0 });
  const names = (items: { environment: string; name: string }[]) => items.map(({ environment, name }) => `${environment}/${name}`).join(", ");
  return (
    <>
      <Loaded of={query}>
        {(parts) => {
          onListed(parts);
          const { repositories, environments, volumes, secrets } = parts;
          return (
            <div className="space-y-4 wrap-anywhere">
              <p>This will permanently delete the following, with all releases, logs and roles of {project}.</p>
              <DescriptionList
                inline
                items={[
                  ["Repository connection", repositories[0]?.url],
                  ["Environments", environments.map(({ name }) => name).join(", ")],
                  ["Workloads", environments.flatMap(({ name, workloads, workload_count }) => [...workloads.map((workload) => `${name}/${workload.name}`), ...(workload_count > workloads.length ? [`${workload_count - workloads.length} more in ${name}`] : [])]).join(", ")],
                  ["Volumes and their data", names(volumes)],
                  ["Secrets", names(secrets)],
                ]}
              />
              <p>
                The{" "}
                <Link to="/backups" search={{ project }} className="link">
                  backups of {project}
                </Link>{" "}
                will be kept. Their data may need the deleted secrets.
              </p>
            </div>
          );
        }}
      </Loaded>
      {!query.data && <PreventSubmit reason="The project's parts have not loaded" />}
      <ConfirmName name={project} />
    </>
  );
}

/** Deletes only what the user was shown. */
async function deleteRest(project: string, { environments, volumes, secrets }: Parts, signal: AbortSignal) {
  // Disconnecting removes the previews and the pipeline's own environment, so any part may be gone already.
  for (const { name, workload_count } of environments) {
    if (workload_count > 0) await send({ method: "DELETE", path: `${environmentPath(project, name)}/stack` }).catch(ignoreMissing);
  }
  for (const name of new Set([...environments.map((environment) => environment.name), ...[...volumes, ...secrets].map(({ environment }) => environment)])) {
    const path = environmentPath(project, name);
    const within = (items: { environment: string; name: string }[]) => items.filter(({ environment }) => environment === name).map((item) => item.name);
    await finish(path, true, { volumes: within(volumes), secrets: within(secrets) }, signal);
  }
  // Deleting the last environment revokes the project's roles, so the environments go last.
  for (const { name } of environments) await send({ method: "DELETE", path: environmentPath(project, name) }).catch(ignoreMissing);
  return true;
}

function Outcome({ project, parts }: { project: string; parts: Parts }) {
  const query = useQuery({ queryKey: [`/v1/projects/${project}/progress`, 0], queryFn: ({ signal }) => deleteRest(project, parts, signal), staleTime: "static", gcTime: 0, retry: false });
  if (query.isError) return <ErrorBanner error={query.error} onRetry={() => void query.refetch()} />;
  if (query.data) return <Banner tone="good" role="status" title="The project was deleted" />;
  return (
    <Banner tone="busy" role="status" title="Waiting for the replicas to stop">
      Keep this dialog open. If you close it, delete the project again to remove the rest.
    </Banner>
  );
}

export function useDeleteProjectAction(project: string): Action {
  // The action is created again by each render, also after its fields are gone.
  const listed = useRef<Parts>(undefined);
  const onListed = (parts: Parts) => {
    listed.current = parts;
  };
  return {
    label: "Delete project",
    title: `Delete ${project}`,
    icon: "trash",
    danger: true,
    needsAll: ["deploy", "remove", "volumes", "secrets", "environments:admin"].map((permission) => [permission, { project }]),
    dialog: <Fields project={project} onListed={onListed} />,
    request: () => listed.current?.repositories.map(() => disconnectRequest(project)) ?? [],
    result: () => listed.current && <Outcome project={project} parts={listed.current} />,
  };
}
