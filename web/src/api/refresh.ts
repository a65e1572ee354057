import type { Query, QueryClient } from "@tanstack/react-query";

/**
 * Refetches the queries that a change affects. A request in flight may have been answered before the change, so it is repeated.
 * It is not cancelled, because a stream of changes would then keep a slow query from ever loading.
 */
export async function refresh(client: QueryClient, isAffected: (query: Query) => boolean = () => true): Promise<void> {
  const refetch = (predicate: (query: Query) => boolean) => client.invalidateQueries({ predicate }, { cancelRefetch: false });
  const inFlight = new Set(client.getQueryCache().findAll({ fetchStatus: "fetching" }));
  await refetch(isAffected);
  await refetch((query) => inFlight.has(query) && isAffected(query));
}
