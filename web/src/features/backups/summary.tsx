/** The headline numbers and the settings of a workload's backups. */
import type { ReactNode } from "react";
import { workloadPath } from "../../api/client";
import { useMay } from "../../api/me";
import type { Backups, BackupUsage } from "../../api/types";
import { bytes, milliseconds, percent, short, took } from "../../lib/format";
import { DescriptionList, Stat, StatGrid } from "../../ui/card";
import { Code, Message } from "../../ui/code";
import { useGet } from "../../ui/query";
import { Time, useNow } from "../../ui/time";
import { describeContents, missesRpo, savings } from "./points";
import { describeRetention } from "./policy";
import { ScheduleLabel } from "./status";

/** An agent scans the repository to answer, so the usage is polled rarely. */
const USAGE_POLL_MS = 10 * 60_000;

export function BackupStats({ backups }: { backups: Backups }) {
  const { key, policy, newest, next_at, verified } = backups;
  const usage = useGet<BackupUsage>(useMay(["backup", key]) && newest ? `${workloadPath(key)}/backup-usage` : undefined, {}, USAGE_POLL_MS).data;
  const late = missesRpo(backups, useNow(60_000));
  return (
    <StatGrid>
      <Stat label="Last backup" value={newest ? <Time at={newest.at} /> : "Never"} tone={late ? "bad" : undefined} detail={policy?.rpo ? `${late ? "Exceeds the RPO of" : "RPO:"} ${policy.rpo}` : "No RPO set"} />
      <Stat label="Next backup" value={next_at ? <Time at={next_at} /> : "Not scheduled"} detail={next_at && short(next_at)} />
      <Stat label="Last restore test" value={verified ? <Time at={verified.at} /> : "Never"} detail={verified && `Took ${took(milliseconds(verified.took))}${verified.checked ? ", data check passed" : ""}`} />
      <Stat label="Repository size" value={usage && bytes(usage.stored_bytes)} detail={usage && `Holds ${bytes(usage.restored_bytes)} for all of ${key.environment} (${percent(savings(usage.stored_bytes, usage.restored_bytes))} saved)`} />
    </StatGrid>
  );
}

export function BackupSettings({ backups: { policy, newest, secondary_destinations: copies = [], wal_destinations: wal = [] } }: { backups: Backups }) {
  const secondary = copies.map(({ to, newest: latest, missing, failed, damaged }): ReactNode => (
    <div key={to}>
      <Code>{to}</Code> <span className="text-soft">{latest ? <>latest copy from <Time at={latest} /></> : "no copies yet"}{missing > 0 && `, ${missing} pending`}</span>
      {[...new Set([failed, damaged])].map((error) => error && (
        <p key={error} className="text-bad">
          <Message>{error}</Message>
        </p>
      ))}
    </div>
  ));
  const recoveryPoints = wal.map(({ to, up_to_date, recovery_point, message }): ReactNode => (
    <div key={to ?? ""}>
      {to ? <Code>{to}</Code> : "Same node as the data"} <span className={up_to_date ? "text-soft" : "text-bad"}>{up_to_date ? "up to date" : message}{recovery_point && <>; recoverable to <Time at={recovery_point} /></>}</span>
    </div>
  ));
  return (
    <DescriptionList
      inline
      items={[
        ["Schedule", <ScheduleLabel key="schedule" policy={policy} />],
        ["Window", policy?.window],
        ["Retention", policy && describeRetention(policy)],
        ["Contents", newest && `${describeContents(newest)} on ${newest.node_name}`],
        ["Destination", policy && (policy.to ? <Code key="to">{policy.to}</Code> : "Same node as the data")],
        ["Secondary destinations", secondary.length > 0 && secondary],
        ["Point-in-time recovery", policy?.continuous && (wal.length === 0 || wal.some(({ up_to_date }) => up_to_date) ? "Enabled (WAL archiving)" : "Configured, but not up to date")],
        ["Recovery points", recoveryPoints.length > 0 && recoveryPoints],
        ["Restore test", policy?.drill && `Every ${policy.drill.every}`],
        ["RTO", policy?.rto],
      ]}
    />
  );
}
