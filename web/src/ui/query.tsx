import { type UseQueryResult, useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { ApiError, get, type Query } from "../api/client";
import { useLive } from "../api/live";
import { clock } from "../lib/format";
import { ErrorBanner } from "./banner";
import { Skeleton } from "./skeleton";

/** While the event stream is connected, it triggers refetches. Polling only covers changes that emit no event. */
const LIVE_MS = 30_000;
const DISCONNECTED_MS = 3_000;

export function useEvery(everyMs?: number) {
  const live = useLive().state === "live";
  return everyMs ?? (live ? LIVE_MS : DISCONNECTED_MS);
}

/** Denied requests are not polled, because each denial adds a row to the audit log. */
export const isRefused = (error: unknown) => error instanceof ApiError && error.problem.status === 403;
export const isMissing = (error: unknown) => error instanceof ApiError && error.problem.status === 404;

/** For a query that an ancestor loads and keeps current. Mounting a further reader then sends no request. */
export const useShared = <T,>(path: string | undefined, query?: Query): UseQueryResult<T> => useGet<T>(path, query, undefined, false);

export function useGet<T>(path: string | undefined, query: Query = {}, everyMs?: number, refetchOnMount = true): UseQueryResult<T> {
  const every = useEvery(everyMs);
  return useQuery({
    queryKey: [path, query],
    queryFn: ({ signal }) => get<T>(path ?? "", query, signal),
    enabled: path !== undefined,
    refetchInterval: (of) => !isRefused(of.state.error) && every,
    refetchOnMount,
    // Keep the previous result while the query changes, but never show the data of another object.
    placeholderData: (before, of) => (of?.queryKey[0] === path ? before : undefined),
  });
}

/** Renders a query's data. If a refresh fails, the last data stays visible with its age. */
export function Loaded<T>({ of, lines, children }: { of: UseQueryResult<T>; lines?: number; children: (data: T) => ReactNode }) {
  if (of.data !== undefined) {
    return (
      <>
        {of.isError && <p className="m-2 w-fit rounded-md bg-warn-soft px-2 py-1 text-xs text-warn">Could not refresh. Last updated {clock(of.dataUpdatedAt)}.</p>}
        {children(of.data)}
      </>
    );
  }
  if (of.isError) return <ErrorBanner error={of.error} onRetry={() => void of.refetch()} className="m-4" />;
  return <Skeleton lines={lines} />;
}
