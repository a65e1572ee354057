import { useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { address, optimus, post, workloadPath } from "../../api/client";
import type { BackupAnswer, Environment, Key, Page, RecoveryPoint, RestorePreview } from "../../api/types";
import { absolute, bytes, count, short } from "../../lib/format";
import type { Action } from "../../ui/action";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Checkbox, ConfirmName, Disclosure, Field, formText, Input, Select } from "../../ui/form";
import { useGet } from "../../ui/query";
import type { OnStarted } from "./actions";
import { FilePicker } from "./file-picker";
import { describeContents, type RestoreTarget, resolveTarget, shortId } from "./points";
import { PreventSubmit } from "../../ui/prevent-submit";

const PREVIEW_DELAY_MS = 400;
/** The option for the newest backup with all of its WAL. */
const LATEST = "latest";

interface RestoreBody {
  at?: string;
  before?: string;
  backup?: string;
  paths?: string[];
  to_new_volume?: boolean;
  as?: string;
  replace?: boolean;
  into?: string;
}

export interface RestoreSource {
  workload: Key;
  points: RecoveryPoint[];
  /** Set if no workload has this name, so there is nothing to stop. */
  orphaned: boolean;
  /** Set for a managed database, whose backups can be restored as a new one. */
  isDatabase: boolean;
  onStarted: OnStarted;
}

/** Formats a time for a `datetime-local` input. */
const localInput = (time: number) => new Date(time - new Date(time).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);

/** Describes how far the WAL is replayed. */
function describeReplay({ last, next, missing }: NonNullable<RestorePreview["reached"]>) {
  const start = last ? `The last restored change is from ${absolute(last)}.` : "No changes were archived since the backup.";
  if (next) return `${start} The first excluded change is from ${absolute(next)}.`;
  return missing ? `${start} Later changes are lost, because the WAL file ${missing} is missing.` : `${start} The WAL ends there.`;
}

/** Shows what the restore will write. The form cannot be submitted until that is known. */
function Summary({ workload, point, body }: { workload: Key; point: RecoveryPoint; body: RestoreBody }) {
  const path = `${workloadPath(workload)}:preview-restore`;
  const { data, error, refetch } = useQuery({ queryKey: [path, body], queryFn: ({ signal }) => post<RestorePreview>(path, body, signal), staleTime: Infinity, gcTime: 0 });
  return (
    <>
      {error ? (
        <ErrorBanner error={error} onRetry={() => void refetch()} />
      ) : (
        <Banner role="status" tone={data?.reached?.missing ? "warn" : "idle"} title={data ? `${count(data.files, "file", "files")} (${bytes(data.bytes)}) will be restored` : "Calculating the size…"}>
          {describeContents(point)} on {point.node_name}, as of {absolute(data?.reached?.missing ? (data.reached.last ?? point.at) : (data?.at ?? body.at ?? point.at))}. {data?.reached && describeReplay(data.reached)}
        </Banner>
      )}
      {data?.warning && (
        <Banner tone="warn" title="Removed volume">
          {data.warning}
        </Banner>
      )}
      {data?.loses && (
        <Banner tone="warn" title="Changes that are not restored">
          {data.loses.map((loss) => (
            <p key={loss} className="first-letter:uppercase">
              {loss}.
            </p>
          ))}
        </Banner>
      )}
      <input type="hidden" name="previewed" value={data?.reached?.last ?? ""} />
      {data?.at && data.backup.original_id && (
        <>
          <input type="hidden" name="copy" value={data.backup.id} />
          <input type="hidden" name="copy-at" value={data.at} />
        </>
      )}
      {!data && <PreventSubmit reason="The restore needs a successful preview." />}
    </>
  );
}

function EnvironmentField({ workload, value, onChange }: { workload: Key; value: string; onChange: (name: string) => void }) {
  const environments = useGet<Page<Environment>>("/v1/envs", { page_size: 200, fields: "project,name" }).data?.items ?? [];
  const names = [...new Set([workload.environment, ...environments.filter(({ project }) => project === workload.project).map(({ name }) => name)])];
  if (names.length < 2) return null;
  return (
    <div className="max-w-56 pl-6.5">
      <Field label="Environment">
        <Select value={value} onChange={(event) => onChange(event.target.value)}>
          {names.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </Select>
      </Field>
    </div>
  );
}

function RestoreForm({ workload, points, orphaned, isDatabase, initial }: RestoreSource & { initial: RestoreTarget }) {
  const hasWal = !!points[0]?.continuous;
  // Without a WAL, "latest" is resolved once, so that a backup that finishes meanwhile does not change the selection.
  const [target, setTarget] = useState<RestoreTarget>(initial.time || hasWal ? initial : { backup: initial.backup ?? points[0]?.id });
  const isLatest = !target.backup && target.time === undefined;
  const [mode, setMode] = useState<"database" | "volumes" | "in place">(isDatabase ? "database" : "volumes");
  const [name, setName] = useState(`${workload.workload}-restored`);
  // The preview reads the WAL, so it must not run again for every keystroke.
  const [previewedName, setPreviewedName] = useState(name);
  useEffect(() => {
    const timer = setTimeout(() => setPreviewedName(name), PREVIEW_DELAY_MS);
    return () => clearTimeout(timer);
  }, [name]);
  const [replace, setReplace] = useState(false);
  const [into, setInto] = useState(workload.environment);
  const [paths, setPaths] = useState<string[]>([]);
  const [browsing, setBrowsing] = useState(false);
  const point = resolveTarget(points, target);
  const isPartial = paths.length > 0;
  const inPlace = mode === "in place" && !isPartial;
  const asDatabase = mode === "database" && !isPartial;
  const toVolumes = !inPlace && !asDatabase;
  // With WAL archiving, a whole database can be restored to the exact time.
  const at = target.time !== undefined && point?.continuous && !isPartial ? new Date(target.time).toISOString() : undefined;
  const body: RestoreBody = { at, before: at && target.before, backup: at || (isLatest && !isPartial) ? undefined : point?.id, paths: isPartial ? paths : undefined, to_new_volume: toVolumes, as: asDatabase ? name : undefined, replace: (asDatabase && replace) || undefined, into: !inPlace && into !== workload.environment ? into : undefined };
  const time = isLatest ? undefined : (target.time ?? (point && Date.parse(point.at)));
  const needsTarget = inPlace && isLatest;
  const missing = target.time ? "There is no backup from before this time." : "The selected backup no longer exists.";
  return (
    <>
      <input type="hidden" name="body" value={JSON.stringify(body)} />
      <div className="grid grid-cols-1 gap-3 sm:grid-cols-2">
        <Field label="Backup" error={point ? needsTarget && "Select a backup or a point in time to restore in place." : missing}>
          <Select required value={point && isLatest ? LATEST : (point?.id ?? "")} onChange={(event) => setTarget(event.target.value === LATEST ? {} : { backup: event.target.value })}>
            {!point && <option value="">None</option>}
            {hasWal && <option value={LATEST}>Latest state</option>}
            {points.map((option) => (
              <option key={option.id} value={option.id}>
                {short(option.at)} · {shortId(option)} · {bytes(option.bytes)}
                {option.original_id && ` · copy at ${option.to}`}
                {option.suspect && " · taken during an incomplete restore"}
              </option>
            ))}
          </Select>
        </Field>
        <Field label="Point in time" hint={target.before ? "The restore will stop just before the selected transaction." : point?.continuous ? "Local time. The WAL will be replayed up to this second." : "Local time. Selects the latest backup before this time."}>
          <Input type="datetime-local" step={1} value={time ? localInput(time) : ""} onChange={(event) => event.target.value && setTarget({ time: +new Date(event.target.value) })} />
        </Field>
      </div>
      <fieldset className="min-w-0 space-y-2">
        <legend className="text-sm font-medium">Target</legend>
        {isDatabase && <Checkbox type="radio" name="target" checked={asDatabase} disabled={isPartial} onChange={() => setMode("database")} label="Restore as a new database" hint={`It will start with its own password and backups. ${workload.workload} will not be changed.`} />}
        {asDatabase && (
          <>
            <div className="max-w-56 pl-6.5">
              <Field label="Database name">
                <Input required value={name} onChange={(event) => setName(event.target.value)} />
              </Field>
            </div>
            <EnvironmentField workload={workload} value={into} onChange={setInto} />
            <div className="pl-6.5">
              <Checkbox checked={replace} onChange={(event) => setReplace(event.target.checked)} label="Replace the database of this name" />
            </div>
          </>
        )}
        <Checkbox type="radio" name="target" checked={toVolumes} onChange={() => setMode("volumes")} label="Restore to new volumes" hint="The current data will not be changed." />
        {toVolumes && <EnvironmentField workload={workload} value={into} onChange={setInto} />}
        <Checkbox type="radio" name="target" checked={inPlace} disabled={isPartial} onChange={() => setMode("in place")} label="Restore in place" hint={isPartial ? "Selected files can only be restored to new volumes." : "Replaces the current data."} />
      </fieldset>
      {point && (
        <>
          <Disclosure summary={`Select or download files${isPartial ? ` (${paths.length} selected)` : ""}`} onToggle={(event) => setBrowsing(event.currentTarget.open)}>
            {browsing && <FilePicker key={point.id} workload={workload} backup={point.id} selected={paths} onChange={setPaths} />}
          </Disclosure>
          {needsTarget ? <PreventSubmit reason="Select a backup or a point in time." /> : <Summary workload={workload} point={point} body={{ ...body, as: asDatabase ? previewedName : undefined }} />}
        </>
      )}
      {body.replace && (
        <>
          <Banner tone="warn" title={`This will replace ${into}/${name} once the backup has been restored.`}>
            Its current data will be kept for a day, and then until the next restore.
          </Banner>
          <ConfirmName name={name} />
        </>
      )}
      {inPlace && (
        <>
          <Banner tone="warn" title={orphaned ? "This will replace the current data with the backup." : `This will stop ${workload.workload}, replace its data with the backup, and start it again.`}>
            The current data will be kept for a day, and then until the next restore.
          </Banner>
          <ConfirmName name={workload.workload} />
        </>
      )}
    </>
  );
}

export function restoreAction(source: RestoreSource, initial: RestoreTarget): Action<BackupAnswer> {
  const { workload, onStarted } = source;
  let previewed: string | undefined;
  return {
    label: "Restore",
    icon: "rollback",
    title: `Restore ${address(workload)}`,
    size: "lg",
    needs: ["backup", workload],
    dialog: <RestoreForm {...source} initial={initial} />,
    request: (form) => {
      previewed = formText(form, "previewed");
      const body = JSON.parse(formText(form, "body") || "{}") as RestoreBody;
      // The preview has selected a copy if the original is damaged.
      body.backup ??= formText(form, "copy") || undefined;
      body.at ??= formText(form, "copy-at") || undefined;
      const paths = (body.paths ?? []).map((path): [string, string] => ["--path", path]);
      const cli = optimus("backup", "restore", address(workload), body.before ? ["--before", body.before] : ["--at", body.at], ["--backup", body.backup?.slice(0, 8)], ...paths, body.to_new_volume && "--to-new-volume", ["--as", body.as], body.replace && "--replace", ["--into", body.into]);
      return { path: `${workloadPath(workload)}:restore`, body, cli };
    },
    success: "Restore started.",
    onSuccess: (response) => onStarted(response, previewed),
  };
}
