/** The frame of every settings dialog: it loads the settings, previews the change, deploys it and follows the deployment. */
import { type ReactNode, useEffect, useRef, useState } from "react";
import { address } from "../../api/client";
import { useDenied } from "../../api/me";
import type { Key, Page, SettingsAnswer } from "../../api/types";
import type { Scope } from "../../app/scope";
import type { EnvEntry } from "../../lib/env-file";
import type { Action, ActionRequest } from "../../ui/action";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Field, formText, Select } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { Loaded, useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { setSecretRequest } from "../secrets/actions";
import type { WriteGuard } from "../secrets/write-guard";
import { Outcome } from "./outcome";
import { Conflict, Preview } from "./preview";
import { type Change, changeRequest, isEmpty } from "./settings";
import { type Edit, useEdit, usePreview } from "./use-settings";

export interface FormProps {
  edit: Edit;
}

type RenderForm = (edit: Edit) => ReactNode;

/** Ends a form. `change` is undefined while the form is incomplete. `secrets` are stored before the change is deployed. */
export function ChangePreview({ edit, change, secrets = [], guard }: FormProps & { change?: Change; secrets?: EnvEntry[]; guard?: WriteGuard }) {
  const { workload, latest } = edit;
  const preview = usePreview(edit, change, secrets.length > 0);
  const deniedSecrets = useDenied(["secrets", workload]);
  const denied = secrets.length > 0 && deniedSecrets;
  const blocked = denied || guard?.blocked || preview.blocked;
  const requests = change && !isEmpty(change) ? [...secrets.map(({ name, value }) => setSecretRequest({ ...workload, name }, value, guard?.precondition(name) ?? {})), changeRequest(workload, change, latest.release)] : [];
  const content = () => {
    if (denied) return <Banner tone="warn" title="You cannot store secrets">{denied}.</Banner>;
    if (!change) return <p className="text-sm text-soft">Complete the form to see its effect.</p>;
    if (preview.conflict) return <Conflict edit={edit}>Load the current settings, and review the preview again. Your input will be kept.</Conflict>;
    return <Preview edit={edit} preview={preview} stored={secrets.map(({ name }) => name)} />;
  };
  return (
    <section aria-label="Preview" aria-live="polite" className="space-y-2 border-t border-line pt-4">
      <input type="hidden" name="requests" value={JSON.stringify(requests)} />
      {blocked && <PreventSubmit reason={blocked} />}
      <h3 className="text-xs font-semibold tracking-wide text-soft uppercase">Preview</h3>
      {guard?.warning}
      {content()}
    </section>
  );
}

export function FieldRow({ children }: { children: ReactNode }) {
  return <div className="grid grid-cols-1 gap-3 sm:auto-cols-fr sm:grid-flow-col sm:grid-cols-none">{children}</div>;
}

export function SettingsForm({ workload, render, takesFocus }: { workload: Key; render: RenderForm; takesFocus?: boolean }) {
  const { edit, query } = useEdit(workload);
  const container = useRef<HTMLDivElement>(null);
  const focuses = takesFocus && !!edit;
  // The fields do not exist yet when the dialog opens.
  useEffect(() => {
    if (focuses) container.current?.querySelector<HTMLElement>('input:not([readonly], [type="hidden"]), select, textarea')?.focus();
  }, [focuses]);
  return (
    <div ref={container} className="space-y-4">
      {edit ? render(edit) : <PreventSubmit reason="The settings have not loaded" />}
      {!edit && (query.isError ? <ErrorBanner error={query.error} onRetry={() => void query.refetch()} /> : <Skeleton />)}
    </div>
  );
}

const MAX_CHOICES = 500;

function WorkloadPicker({ scope, render }: { scope: Scope; render: RenderForm }) {
  const choices = useGet<Page<Key>>("/v1/workloads", { ...scope, filter: 'spec.kind != "job"', fields: "project,environment,workload", page_size: MAX_CHOICES });
  const [chosen, setChosen] = useState<string>();
  const items = choices.data?.items ?? [];
  if (chosen === undefined && choices.isFetchedAfterMount && items.length === 1) setChosen(items.map(address)[0]);
  const workload = items.find((item) => address(item) === chosen);
  return (
    <>
      <Field label="Service" hint={choices.data?.next_page_token && "Select a project in the top bar to see the remaining services."}>
        <Select required value={chosen ?? ""} onChange={(event) => setChosen(event.target.value)}>
          {!workload && <option value="">Select a service</option>}
          {items.map((item) => (
            <option key={address(item)}>{address(item)}</option>
          ))}
        </Select>
      </Field>
      {workload ? <SettingsForm key={chosen} workload={workload} render={render} /> : <PreventSubmit reason="Select a service first" />}
      <Loaded of={choices}>{() => items.length === 0 && <Banner title="No services yet">Deploy a service first.</Banner>}</Loaded>
    </>
  );
}

/** An action that changes the settings of a workload. Given a scope, it lets the user choose the workload first. */
export function settingsAction(target: Key | Scope, action: Action, render: RenderForm): Action<SettingsAnswer> {
  const workload = "workload" in target ? target : undefined;
  return {
    size: "lg",
    submitLabel: "Save and deploy",
    ...action,
    title: [action.title ?? action.label, workload && address(workload)].filter(Boolean).join(" · "),
    needs: ["deploy", target],
    dialog: workload ? <SettingsForm workload={workload} render={render} takesFocus /> : <WorkloadPicker scope={target} render={render} />,
    request: (form) => JSON.parse(formText(form, "requests") || "[]") as ActionRequest[],
    result: (answer) => <Outcome answer={answer} />,
  };
}

/** A settings action without fields, such as a removal. */
export const confirmAction = (workload: Key, action: Action, text: string, change: Change) =>
  settingsAction(workload, { submitLabel: action.label, ...action }, (edit) => (
    <>
      <p>{text}</p>
      <ChangePreview edit={edit} change={change} />
    </>
  ));
