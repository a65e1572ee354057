/** Previews a change without making it. */
import { ApiError, post } from "./client";

export interface DryRun<Body, Response> {
  /** The request that the server accepted. */
  body: Body;
  response: Response;
  /** The server's reason for refusing the preferred request, if `body` is the alternative. */
  refusal?: ApiError;
}

/** Runs `body` as a dry run. If it conflicts with the cluster's state, `alternative` is tried instead. */
export async function dryRun<Body, Response>(path: string, body: Body, alternative?: Body, signal?: AbortSignal): Promise<DryRun<Body, Response>> {
  const run = async (request: Body) => ({ body: request, response: await post<Response>(`${path}?dry_run=true`, request, signal) });
  try {
    return await run(body);
  } catch (error) {
    if (!alternative || !(error instanceof ApiError) || error.problem.status !== 409) throw error;
    return { ...(await run(alternative)), refusal: error };
  }
}
