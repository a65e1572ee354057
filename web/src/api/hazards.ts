/** Repeats a held change once the user has accepted its hazards. */
import { ApiError, type Call } from "./client";
import type { Hazard, HazardName } from "./types";

/** Returns the hazards for which the server held a change, or none for any other error. */
export const hazardsOf = (error: unknown): Hazard[] => (error instanceof ApiError && error.problem.hazards) || [];

export const hazardNames = (hazards: Hazard[]) => [...new Set(hazards.map(({ name }) => name))];

/** Sends a change. Each time it is held, `confirm` decides whether to repeat it with the hazards' names or to fail. */
export async function sendAccepting<T>(call: Call, send: (call: Call) => Promise<T>, confirm: (hazards: Hazard[]) => Promise<boolean>): Promise<T> {
  try {
    return await send(call);
  } catch (error) {
    const hazards = hazardsOf(error);
    if (hazards.length === 0 || !(await confirm(hazards))) throw error;
    const body = call.body as { accept?: HazardName[] } | undefined;
    const accept = [...(body?.accept ?? []), ...hazardNames(hazards)];
    return sendAccepting({ ...call, body: { ...body, accept } }, send, confirm);
  }
}
