/** The choices of the rollback dialog. Each combination is previewed with a dry run. */
import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { workloadPath } from "../../api/client";
import { dryRun } from "../../api/dry-run";
import type { ActionResponse, Key, RollbackRequest } from "../../api/types";
import { short } from "../../lib/format";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Checkbox, Field, Select } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { Text } from "../../ui/prose";
import { Skeleton } from "../../ui/skeleton";
import { endsWithDeploy, useChangeOutlines } from "../changes/changes";
import { abandonedLabel, neverRanLabel, releaseOrigin, useHistory } from "../deployments/history";
import { ReasonField } from "../deployments/reason-field";
import { describeVerdict, useReleases } from "../releases/releases";
import { planDigest, rollbackPlan } from "./plan";
import { RollbackPreview } from "./preview";

export const rollbackPath = (workload: Key) => `${workloadPath(workload)}:rollback`;

/** Until the user chooses, only the code is restored, unless the server refuses that or the last change was one of settings. */
async function fetchPreview(workload: Key, choice: RollbackRequest, signal: AbortSignal) {
  const preview = (request: RollbackRequest, fallback?: RollbackRequest) => dryRun<RollbackRequest, ActionResponse>(rollbackPath(workload), request, fallback, signal);
  if (choice.code_only !== undefined) return { ...(await preview(choice)), codeOnly: choice.code_only };
  const code = await preview({ ...choice, code_only: true }, choice);
  if (code.refusal || choice.to !== undefined || choice.whole_deploy) return { ...code, codeOnly: !code.refusal };
  // Restoring the code skips the releases that differ only in their settings.
  const withSettings = await preview(choice).catch(() => undefined);
  const target = (response: ActionResponse) => rollbackPlan(workload, response).steps[0]?.target ?? 0;
  return withSettings && target(withSettings.response) > target(code.response) ? { ...withSettings, codeOnly: false } : { ...code, codeOnly: true };
}

function usePreview(workload: Key, choice: RollbackRequest) {
  return useQuery({
    queryKey: [rollbackPath(workload), choice],
    queryFn: ({ signal }) => fetchPreview(workload, choice, signal),
    // The preview must not change while the user reviews it. A failed submission refreshes it.
    staleTime: Infinity,
    gcTime: 0,
  });
}

interface Props {
  workload: Key;
  initial: RollbackRequest;
}

/** Without a chosen release, the dialog offers to undo the workload's last change as a whole. */
export function RollbackForm({ workload, initial }: Props) {
  const [releases, changes] = [useReleases(workload), useChangeOutlines(workload)];
  if (initial.to !== undefined || initial.whole_deploy) return <Choices workload={workload} initial={initial} />;
  if (releases.isPending || changes.isPending) {
    return (
      <>
        <Skeleton lines={3} />
        <PreventSubmit reason="The preview is loading" />
      </>
    );
  }
  const hasOthers = !!releases.data?.items.find(({ current }) => current)?.deployed_with?.length;
  return <Choices workload={workload} initial={{ whole_deploy: (hasOthers && endsWithDeploy(changes.data?.items ?? [])) || undefined }} />;
}

function Choices({ workload, initial }: Props) {
  const [choice, setChoice] = useState(initial);
  const choose = (change: RollbackRequest) => setChoice({ ...choice, ...change });
  const releases = useReleases(workload).data?.items ?? [];
  const history = useHistory(workload);
  const deployedWith = releases.find(({ current }) => current)?.deployed_with ?? [];
  const query = usePreview(workload, choice);
  const preview = query.isSuccess ? query.data : undefined;
  const plan = preview?.response.changed ? rollbackPlan(workload, preview.response) : undefined;
  const codeOnly = choice.code_only ?? preview?.codeOnly ?? true;
  const to = choice.whole_deploy ? undefined : (choice.to ?? plan?.steps[0]?.target);
  const request: RollbackRequest = { to, code_only: codeOnly || undefined, whole_deploy: choice.whole_deploy };
  const blocked = (query.isFetching && "The preview is loading") || (query.isError && "The preview failed") || (!plan && "There is nothing to roll back");
  return (
    <>
      <input type="hidden" name="request" value={JSON.stringify(request)} />
      <input type="hidden" name="digest" value={plan ? planDigest(plan) : ""} />
      <fieldset className="space-y-2">
        <legend className="mb-1.5 text-sm font-medium">Restore</legend>
        <Checkbox type="radio" name="restore" checked={codeOnly} onChange={() => choose({ code_only: true })} label="Only the code" hint="Keeps the current variables, secrets, domains and other settings." />
        <Checkbox type="radio" name="restore" checked={!codeOnly} onChange={() => choose({ code_only: false })} label="Code and settings" hint="Restores the release with its variables, other settings and secret versions. Volumes, backups, domains and access stay as they are." />
      </fieldset>
      {(deployedWith.length > 0 || choice.whole_deploy) && (
        <Checkbox checked={!!choice.whole_deploy} onChange={(event) => choose({ whole_deploy: event.target.checked || undefined, to: undefined })} label="Roll back the whole deploy" hint={deployedWith.length > 0 && `${workload.workload} was deployed with ${deployedWith.join(", ")}${choice.whole_deploy ? "" : ", which will not be rolled back"}.`} />
      )}
      {!choice.whole_deploy && (
        <Field label="Target release">
          <Select value={to ?? ""} onChange={(event) => choose({ to: Number(event.target.value) })}>
            {!releases.some(({ number, current }) => number === to && !current) && <option value={to ?? ""}>{to ? `Release ${to}` : "Select a release"}</option>}
            {releases.map(({ number, current, verdict, created_at }) => {
              if (current) return null;
              const neverRan = neverRanLabel(history, number);
              const state = neverRan ? [neverRan] : [verdict && describeVerdict(verdict, true).label, abandonedLabel(history, number)];
              return (
                <option key={number} value={number} disabled={!!neverRan}>
                  {[`Release ${number}`, ...state, releaseOrigin(history, number), short(created_at)].filter(Boolean).join(" · ")}
                </option>
              );
            })}
          </Select>
        </Field>
      )}
      {query.isPending && <Skeleton lines={3} />}
      {query.isError && <ErrorBanner error={query.error} onRetry={() => void query.refetch()} />}
      {preview && !plan && <Banner title={`${workload.workload} is already being rolled back`} />}
      {plan && preview?.refusal && (
        <Banner tone="warn" role="status" title="The code cannot be restored alone, so this will restore the settings too">
          <Text>{preview.refusal.message}</Text>
        </Banner>
      )}
      {plan && <RollbackPreview workload={workload} plan={plan} codeOnly={codeOnly} />}
      <ReasonField />
      {blocked && <PreventSubmit reason={blocked} />}
    </>
  );
}
