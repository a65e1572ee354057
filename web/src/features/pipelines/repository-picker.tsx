/** Chooses a repository and a branch from the lists of a git host whose token is stored. */
import { useInfiniteQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { get } from "../../api/client";
import type { GitHost, HostedRepositories, RepositoryBranches } from "../../api/types";
import { ErrorBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { Field, Select } from "../../ui/form";
import { useGet } from "../../ui/query";
import { gitHostPath } from "./git-hosts";

/** Further pages load on request, because each one counts against the host's rate limit. */
const AUTOMATIC_PAGES = 3;

export interface Picked {
  host: string;
  name: string;
  url: string;
}

export function RepositoryPicker({ hosts, picked, onPick }: { hosts: GitHost[]; picked?: Picked; onPick: (picked?: Picked) => void }) {
  const [host = hosts[0]?.name ?? "", setHost] = useState<string>();
  const path = `${gitHostPath(host)}/repositories`;
  const { data, error, isPending, isFetching, hasNextPage, fetchNextPage, refetch } = useInfiniteQuery({
    queryKey: [path],
    queryFn: ({ pageParam, signal }) => get<HostedRepositories>(path, { page: pageParam }, signal),
    initialPageParam: 1,
    getNextPageParam: ({ next_page }) => next_page,
    staleTime: "static",
    gcTime: 0,
    retry: false,
  });
  const loadsMore = hasNextPage && !isFetching && !error && (data?.pages.length ?? 0) < AUTOMATIC_PAGES;
  useEffect(() => {
    if (loadsMore) void fetchNextPage();
  }, [loadsMore, fetchNextPage]);
  const repositories = data?.pages.flatMap((page) => page.repositories) ?? [];
  const pick = (name: string) => {
    const repository = repositories.find((listed) => listed.name === name);
    onPick(repository && { host, ...repository });
  };
  return (
    <>
      {hosts.length > 1 && (
        <Field label="Stored token">
          <Select
            value={host}
            onChange={(event) => {
              setHost(event.target.value);
              onPick();
            }}
          >
            {hosts.map(({ name }) => (
              <option key={name}>{name}</option>
            ))}
          </Select>
        </Field>
      )}
      <Field label="Repository">
        <Select value={picked?.name ?? ""} onChange={(event) => pick(event.target.value)}>
          <option value="">{isPending ? "Loading repositories" : "Select a repository, or enter its URL below"}</option>
          {repositories.map(({ name }) => (
            <option key={name}>{name}</option>
          ))}
        </Select>
      </Field>
      {hasNextPage && !loadsMore && (
        <Button size="sm" loading={isFetching} onClick={() => void fetchNextPage()}>
          Load more repositories
        </Button>
      )}
      {error && <ErrorBanner error={error} onRetry={() => void refetch()} />}
      {picked && <input type="hidden" name="stored_host" value={picked.host} />}
      {picked && <input type="hidden" name="stored_repository" value={picked.name} />}
    </>
  );
}

export function BranchField({ picked }: { picked: Picked }) {
  const { data, error } = useGet<RepositoryBranches>(`${gitHostPath(picked.host)}/branches`, { repository: picked.name });
  return (
    <Field label="Branch" error={error?.message}>
      <Select name="default_branch">
        <option value="">{data?.default_branch ? `${data.default_branch} (default)` : "Default branch"}</option>
        {data?.branches.map((branch) => branch !== data.default_branch && <option key={branch}>{branch}</option>)}
      </Select>
    </Field>
  );
}
