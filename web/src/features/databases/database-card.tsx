import type { Database, Key } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { Message } from "../../ui/code";
import { Loaded } from "../../ui/query";
import { Time } from "../../ui/time";
import { capitalize } from "../events/events";
import { revealUrlAction, rotatePasswordAction } from "./actions";
import { connectAction } from "./connect";
import { engineLabel } from "./databases";
import { Clients, connectionsText, RecoveryPoint, sizeText, useDatabase } from "./parts";

const UNKNOWN = <span className="text-soft">Unknown</span>;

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
  const actions: Action[] | undefined = query.data && [connectAction(query.data), revealUrlAction(query.data), rotatePasswordAction(query.data)];
  return (
    <Card title="Database" actions={actions?.map((action) => <ActionButton key={action.label} action={action} size="sm" />)}>
      <Loaded of={query} lines={2}>
        {(database) => <Facts database={database} />}
      </Loaded>
    </Card>
  );
}
