import { useMemo, useState } from "react";
import { ago } from "../../lib/format";
import { Field, Input, Select, Textarea } from "../../ui/form";
import { useNow } from "../../ui/time";
import { nextRuns } from "./next-runs";
import { type BackupTable, type Draft, PRESETS, RETENTION_RULES } from "./policy";

const PREVIEW_RUNS = 5;
const RULE_LABELS = { last: "Latest", hourly: "Hourly", daily: "Daily", weekly: "Weekly", monthly: "Monthly", yearly: "Yearly" };
const SECTION = "min-w-0 space-y-3";
const LEGEND = "mb-0! font-semibold";

interface FieldsProps {
  draft: Draft;
  onChange: (change: Partial<Draft>) => void;
}

function usePreview({ cron, timezone }: Draft, window: string | undefined, now: number): { runs: number[]; error?: string } {
  return useMemo(() => {
    try {
      return { runs: nextRuns({ cron, timezone, window }, now, PREVIEW_RUNS) };
    } catch (error) {
      return { runs: [], error: (error as Error).message };
    }
  }, [cron, timezone, window, now]);
}

export function ScheduleFields({ draft, onChange, policy, needsSchedule }: FieldsProps & { policy?: BackupTable; needsSchedule?: boolean }) {
  const now = useNow();
  const { runs, error } = usePreview(draft, policy?.window, now - (now % 60_000));
  const [custom, setCustom] = useState(false);
  const [zones] = useState(() => [...new Set(["UTC", draft.timezone, Intl.DateTimeFormat().resolvedOptions().timeZone, ...Intl.supportedValuesOf("timeZone")])].map((zone) => <option key={zone}>{zone}</option>));
  const frequency = !draft.scheduled ? "manual" : (!custom && PRESETS.find(({ cron }) => cron === draft.cron)?.cron) || "custom";
  const selectFrequency = (value: string) => {
    setCustom(value === "custom");
    onChange({ scheduled: value !== "manual", cron: value === "manual" || value === "custom" ? draft.cron : value });
  };
  const jitter = policy?.jitter ?? "0s";
  return (
    <div className="grid grid-cols-1 gap-4 sm:grid-cols-2">
      <div className="space-y-3">
        <div className="grid grid-cols-1 gap-3 sm:grid-cols-2">
          <Field label="Frequency">
            <Select value={frequency} onChange={(event) => selectFrequency(event.target.value)}>
              {PRESETS.map(({ cron, label }) => (
                <option key={cron} value={cron}>
                  {label}
                </option>
              ))}
              <option value="custom">Custom</option>
              {!needsSchedule && <option value="manual">Manual only</option>}
            </Select>
          </Field>
          {draft.scheduled && (
            <Field label="Time zone">
              <Select value={draft.timezone} onChange={(event) => onChange({ timezone: event.target.value })}>
                {zones}
              </Select>
            </Field>
          )}
        </div>
        {draft.scheduled && (
          <Field label="Cron expression" hint="Minute, hour, day of month, month, day of week." error={error}>
            <Input required maxLength={256} value={draft.cron} onChange={(event) => onChange({ cron: event.target.value })} className="font-mono" />
          </Field>
        )}
      </div>
      <div className="space-y-1.5 rounded-lg bg-subtle px-3.5 py-3 text-sm">
        <p className="font-medium">Next runs{draft.scheduled && ` (${draft.timezone})`}</p>
        {!draft.scheduled ? (
          <p className="text-soft">Backups will run only when you start them.{policy?.window && ` The backup window (${policy.window}) will be removed.`}</p>
        ) : (
          <>
            {error && <p className="text-soft">Enter a valid cron expression to see the next runs.</p>}
            <ol aria-label="Next runs" className="space-y-0.5 tabular-nums">
              {runs.map((run) => (
                <li key={run} className="flex justify-between gap-3">
                  <time dateTime={new Date(run).toISOString()}>{new Date(run).toLocaleString("en-GB", { timeZone: draft.timezone, weekday: "short", day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit" })}</time>
                  <span className="whitespace-nowrap text-soft">{ago(run, now)}</span>
                </li>
              ))}
            </ol>
            {policy?.window && <p className="text-xs text-soft">Runs outside the backup window ({policy.window}) wait until it opens.</p>}
            {jitter !== "0s" && <p className="text-xs text-soft">Jitter delays each run by up to {jitter}.</p>}
          </>
        )}
      </div>
    </div>
  );
}

export function RetentionFields({ draft, onChange }: FieldsProps) {
  return (
    <fieldset className={SECTION}>
      <legend className={LEGEND}>Retention</legend>
      <p className="text-sm text-soft">The number of backups to keep. A backup that no rule selects will be deleted.</p>
      <div className="grid grid-cols-3 gap-3 sm:grid-cols-7">
        {RETENTION_RULES.map((rule) => (
          <Field key={rule} label={RULE_LABELS[rule]}>
            <Input type="number" required min={rule === "last" ? 1 : 0} max={1000} value={draft[rule]} onChange={(event) => onChange({ [rule]: event.target.value })} />
          </Field>
        ))}
        <Field label="All within">
          <Input placeholder="e.g. 2d" pattern="(\d+(ms|[smhd]))+" title="A duration, such as 12h or 2d" value={draft.within} onChange={(event) => onChange({ within: event.target.value })} />
        </Field>
      </div>
    </fieldset>
  );
}

export function DestinationFields({ draft, onChange }: FieldsProps) {
  return (
    <fieldset className={SECTION}>
      <legend className={LEGEND}>Destinations</legend>
      <p className="text-sm text-soft">Use a directory such as /mnt/backups, node:NAME or s3://BUCKET/PREFIX. S3 uses the secrets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.</p>
      <div className="grid grid-cols-1 gap-3 sm:grid-cols-2">
        <Field label="Primary destination" hint="Leave empty to store backups on the volume's node.">
          <Input value={draft.to} onChange={(event) => onChange({ to: event.target.value })} className="font-mono" />
        </Field>
        <Field label="Secondary destinations" hint="Up to four, one per line. Each gets a copy of every backup.">
          <Textarea rows={Math.min(4, draft.secondary.split("\n").length)} value={draft.secondary} onChange={(event) => onChange({ secondary: event.target.value })} className="font-mono" />
        </Field>
      </div>
    </fieldset>
  );
}
