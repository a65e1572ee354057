/** The facts about a database that its card and the list share. */
import type { Database, Key } from "../../api/types";
import { bytes } from "../../lib/format";
import { useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { WorkloadLink } from "../workloads/links";
import { databasePath } from "./databases";

/** Each request queries the database's server. */
const USAGE_POLL_MS = 15_000;

export const useDatabase = (key: Key) => useGet<Database>(databasePath(key), {}, USAGE_POLL_MS);

type Usage = NonNullable<Database["usage"]>;

export const sizeText = (usage: Usage) => bytes(usage.bytes);
export const lagText = ({ lag_bytes }: Usage) => (typeof lag_bytes === "number" ? bytes(lag_bytes) : "unknown");
export const connectionsText = (usage: Usage) => `${usage.connections.toLocaleString("en")} of ${usage.max_connections.toLocaleString("en")}`;

export function RecoveryPoint({ database: { recovery_point, archive_up_to_date } }: { database: Database }) {
  if (!recovery_point) return <span className="text-soft">No backup yet</span>;
  return archive_up_to_date ? "Now" : <Time at={recovery_point} />;
}

export function Clients({ database }: { database: Database }) {
  if (database.clients.length === 0) return <span className="text-soft">None</span>;
  return database.clients.map((workload, index) => (
    <span key={workload}>
      {index > 0 && ", "}
      <WorkloadLink workload={{ ...database, workload }} inline />
    </span>
  ));
}
