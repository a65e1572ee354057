/** Sample roles of a database with a standby. The schema alone gives contradictory ones. */
const roles = { epoch: 42, primary: { replica: "db-1", node_name: "fra-2" }, standby: { replica: "db-0", node_name: "ams-1" }, has_unlogged_tables: false };

export const REPLICATIONS = [
  { ...roles, state: "in_sync", failover_safe: true, concern: null, promotion_risk: null },
  { ...roles, state: "behind", failover_safe: false, concern: "the primary on fra-2 is down; the standby on ams-1 is not in sync", promotion_risk: "all commits that the standby on ams-1 has not received will be lost" },
  null,
];
