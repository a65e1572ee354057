import { address, optimus } from "../../api/client";
import type { Database, DatabaseUrl, Key } from "../../api/types";
import type { Action } from "../../ui/action";
import { Code, CodeBlock } from "../../ui/code";
import { ConfirmName } from "../../ui/form";
import { databasePath, instanceText, switchoverBlocker } from "./databases";

export function revealUrlAction(database: Key): Action<DatabaseUrl> {
  const name = address(database);
  return {
    label: "Reveal URL",
    icon: "key",
    title: `URL of ${name}`,
    needs: ["database:url", database],
    dialog: <p>This will show the connection URL, which contains the password. The audit log will record it.</p>,
    request: () => ({ path: `${databasePath(database)}:url`, cli: optimus("db", "url", name) }),
    result: ({ url }) => (
      <div className="space-y-3">
        <CodeBlock label="URL">{url}</CodeBlock>
        <p className="text-sm text-soft">
          The database is private. To connect from elsewhere, run <Code>{optimus("port-forward", name)}</Code>.
        </p>
      </div>
    ),
  };
}

export function rotatePasswordAction(database: Database): Action {
  const { workload, clients, phase, rotating_since } = database;
  const name = address(database);
  return {
    label: "Rotate password",
    icon: "restart",
    title: `Rotate the password of ${name}`,
    danger: true,
    needsAll: [
      ["secrets", database],
      ["restart", database],
    ],
    disabledReason: rotating_since ? "A rotation is in progress" : phase !== "ready" && "The database is not ready",
    dialog: (
      <p>
        This will change the password of {workload}.{clients.length > 0 && ` It will then restart the running services among its clients: ${clients.join(", ")}.`} URLs that were copied earlier will stop working.
      </p>
    ),
    request: () => ({ path: `${databasePath(database)}:rotate-password`, cli: optimus("db", "rotate-password", name) }),
    success: `Rotating the password of ${name}.`,
  };
}

export function switchoverAction(database: Database): Action {
  const { replication } = database;
  const name = address(database);
  return {
    label: "Switch over",
    icon: "restart",
    title: `Switch over ${name}`,
    hidden: !replication,
    danger: replication?.has_unlogged_tables,
    needs: ["restart", database],
    disabledReason: switchoverBlocker(database),
    dialog: (
      <p>
        This will make {instanceText(replication?.standby)} the primary. Clients will have to reconnect. {replication?.has_unlogged_tables ? <b>Unlogged tables will be emptied.</b> : "No commit will be lost."}
      </p>
    ),
    request: () => ({ path: `${databasePath(database)}:switchover`, cli: optimus("db", "switchover", name) }),
    success: `Requested a switchover of ${name}.`,
  };
}

export function forcePromotionAction(database: Database): Action {
  const risk = database.replication?.promotion_risk;
  const name = address(database);
  return {
    label: "Force promotion",
    icon: "databases",
    title: `Promote the standby of ${name}`,
    hidden: !risk,
    danger: true,
    needs: ["backup", database],
    dialog: (
      <>
        <p>This will make the standby the primary: {risk}.</p>
        <ConfirmName name={database.workload} />
      </>
    ),
    request: () => ({ path: `${databasePath(database)}:promote`, cli: optimus("db", "promote", name, "--force") }),
    success: `Promoting the standby of ${name}.`,
  };
}
