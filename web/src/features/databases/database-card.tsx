import type { Database, Key } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { Message } from "../../ui/code";
import { Loaded } from "../../ui/query";
import { StatusBadge } from "../../ui/badge";
import { Time } from "../../ui/time";
import { capitalize } from "../events/events";
import { forcePromotionAction, revealUrlAction, rotatePasswordAction, switchoverAction } from "./actions";
import { connectAction } from "./connect";
import { engineLabel, instanceText, REPLICATION_STATES } from "./databases";
import { Clients, connectionsText, lagText, RecoveryPoint, sizeText, useDatabase } from "./parts";

const UNKNOWN = <span className="text-soft">Unknown</span>;

const CAUSES = { switchover: "Switchover", node_lost: "Failover", server_down: "Failover", forced: "Forced promotion" };

function Roles({ database: { replication, usage } }: { database: Database }) {
  if (!replication) return null;
  const { state, primary, standby, failover_safe, concern, last_handover: last } = replication;
  const lastChange = last && (
    <>
      {CAUSES[last.cause]} to {last.to} {last.succeeded === false && "failed"} <Time at={last.at} />
    </>
  );
  return (
    <>
      <DescriptionList
        inline
        items={[
          ["Primary", instanceText(primary)],
          ["Standby", instanceText(standby)],
          ["Replication", `${REPLICATION_STATES[state]}${usage ? `, lag ${lagText(usage)}` : ""}`],
          ["Failover", <StatusBadge key="failover" status={failover_safe ? "safe" : "not_safe"} tone={failover_safe ? "good" : "warn"} />],
          ["Last role change", lastChange ?? "None"],
        ]}
      />
      {concern && (
        <Banner tone="warn">
          <Message>{capitalize(concern)}</Message>
        </Banner>
      )}
    </>
  );
}

function Facts({ database }: { database: Database }) {
  const { usage, driver, backups_local_only, backup_concern, rotating_since } = database;
  const recovery = (
    <>
      <RecoveryPoint database={database} /> {backups_local_only && <span className="text-soft">(only on its own node)</span>}
    </>
  );
  return (
    <div className="space-y-4">
      <DescriptionList
        inline
        items={[
          ["Engine", `${engineLabel(database)} (${driver})`],
          ["Size", usage ? sizeText(usage) : UNKNOWN],
          ["Connections", usage ? connectionsText(usage) : UNKNOWN],
          ["Recovery point", recovery],
          ["Used by", <Clients key="clients" database={database} />],
        ]}
      />
      <Roles database={database} />
      {rotating_since && (
        <Banner tone="busy" role="status" title="Password rotation in progress">
          Started <Time at={rotating_since} />. The clients will get the new password once the database accepts it.
        </Banner>
      )}
      {backup_concern && (
        <Banner tone="warn">
          <Message>{capitalize(backup_concern)}</Message>
        </Banner>
      )}
    </div>
  );
}

export function DatabaseCard({ workload }: { workload: Key }) {
  const query = useDatabase(workload);
  const actions: Action[] | undefined = query.data && [connectAction(query.data), revealUrlAction(query.data), rotatePasswordAction(query.data), switchoverAction(query.data), forcePromotionAction(query.data)];
  return (
    <Card title="Database" actions={actions?.map((action) => <ActionButton key={action.label} action={action} size="sm" />)}>
      <Loaded of={query} lines={2}>
        {(database) => <Facts database={database} />}
      </Loaded>
    </Card>
  );
}
