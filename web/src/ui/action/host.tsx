import { useMutation, useQueryClient } from "@tanstack/react-query";
import { useLocation } from "@tanstack/react-router";
import { useEffect, useId, useRef, useState } from "react";
import { type Call, curl, type Retrying, sendSurely } from "../../api/client";
import { hazardsOf, sendAccepting } from "../../api/hazards";
import type { Hazard } from "../../api/types";
import { ErrorBanner, RetryBanner } from "../banner";
import { Button } from "../button";
import { CodeBlock } from "../code";
import { Dialog } from "../dialog";
import { Disclosure } from "../form";
import { SubmitBlocker } from "../prevent-submit";
import { toast } from "../toast";
import { confirmHazards, declineHazards, HazardPrompt } from "./hazard-prompt";
import { endRun, type Run, runs } from "./runs";
import type { Action, ActionRequest } from "./types";

/** Runs the started actions and renders their dialogs. Leaving the page closes them. */
export function ActionHost() {
  const pathname = useLocation({ select: (location) => location.pathname });
  // biome-ignore lint/correctness/useExhaustiveDependencies: The cleanup must run whenever the path changes.
  useEffect(() => closeDialogs, [pathname]);
  return (
    <>
      {runs.useValue().map((run) => (
        <ActionRun key={run.key} run={run} />
      ))}
      <HazardPrompt />
    </>
  );
}

function closeDialogs() {
  runs.set([]);
  declineHazards();
}

const requestsOf = (action: Action, form: FormData) => [action.request?.(form) ?? []].flat();

function announceSuccess(action: Action, response: unknown) {
  const { changed, deployment } = (response ?? {}) as { changed?: boolean; deployment?: { id: string } | null };
  const id = changed === false ? undefined : deployment?.id;
  toast(action.success ?? `${action.title ?? action.label}: done.`, { link: id ? { label: "View deployment", options: { to: "/deployments/$id", params: { id } } } : undefined });
}

/** Sends an action's requests. Each is retried with one idempotency key while no server is available. */
function useSubmit({ key, action, restoreFocus }: Run) {
  const client = useQueryClient();
  const [retrying, setRetrying] = useState<Retrying>();
  const [controller] = useState(() => new AbortController());
  // Requests that succeeded are skipped when the user submits again after a failure, unless they were edited.
  const completed = useRef<string[]>([]);
  const isActive = () => runs.get().some((run) => run.restoreFocus === restoreFocus);
  const mutation = useMutation({
    mutationFn: async (form: FormData) => {
      const send = (call: Call) => sendSurely(call, controller.signal, (cause) => (isActive() ? setRetrying(cause) : controller.abort()));
      const confirm = async (hazards: Hazard[]) => {
        setRetrying(undefined);
        if (!isActive() || !(await confirmHazards(hazards))) return false;
        // The cluster may have changed while the question was open.
        await action.precheck?.(form);
        return true;
      };
      await action.precheck?.(form);
      let response: unknown;
      for (const [index, request] of requestsOf(action, form).entries()) {
        if (completed.current[index] === JSON.stringify(request)) continue;
        completed.current.length = index;
        response = await sendAccepting(request, send, confirm);
        completed.current.push(JSON.stringify(request));
      }
      return response;
    },
    // `sendSurely` detects a missing network more reliably than the browser's online flag.
    networkMode: "always",
    onSettled: () => {
      setRetrying(undefined);
      void client.invalidateQueries();
    },
    onSuccess: (response) => {
      if (!action.result) announceSuccess(action, response);
      if (!isActive()) return;
      if (!action.result) {
        endRun(key);
        restoreFocus();
      }
      action.onSuccess?.(response);
    },
    onError: (error) => {
      if (!isActive() && !controller.signal.aborted) toast(`${action.title ?? action.label} failed: ${error.message}`, { error: true });
      // The user has just declined these hazards, so no dialog opens to repeat them.
      if (isActive() && !action.dialog && hazardsOf(error).length > 0) endRun(key);
    },
  });
  // Closing the dialog or leaving the page stops the retries, so no change is applied unobserved.
  const abortable = !!retrying || !!action.dialog;
  useEffect(
    () => () => {
      if (abortable && !runs.get().some((run) => run.restoreFocus === restoreFocus)) controller.abort();
    },
    [abortable, controller, restoreFocus],
  );
  return { mutation, retrying, completed: completed.current.length };
}

function ActionRun({ run }: { run: Run }) {
  const { action } = run;
  const { mutation, retrying, completed } = useSubmit(run);
  const { mutate, isPending, isSuccess, isError } = mutation;
  const formId = useId();
  const form = useRef<HTMLFormElement>(null);
  const [commands, setCommands] = useState<ActionRequest[]>();
  const [blocked, setBlocked] = useState<string>();
  const sent = useRef(false);
  const isEdited = useRef(false);
  const [asksToDiscard, setAsksToDiscard] = useState(false);
  useEffect(() => {
    if (action.dialog || sent.current) return;
    sent.current = true;
    mutate(new FormData());
  }, [action.dialog, mutate]);
  // An action without a dialog gets one when there is something to report.
  const [open, setOpen] = useState(!!action.dialog);
  const showsResult = isSuccess && !!action.result;
  if (!open && (retrying || isError || showsResult)) setOpen(true);
  if (!open) return null;

  const close = () => endRun(run.key);
  const values = () => new FormData(form.current ?? undefined);
  // Hidden inputs that depend on the changed field are updated only by the next render.
  const refreshCommands = () => commands && setTimeout(() => setCommands(requestsOf(action, values())));
  const title = action.title ?? action.label;
  if (showsResult) {
    return (
      <Dialog title={title} size={action.size} onClose={close} footer={<Button key="done" variant="primary" autoFocus data-autofocus onClick={close}>Done</Button>}>
        {action.result?.(mutation.data)}
      </Dialog>
    );
  }
  // The name that confirms a removal is not worth keeping.
  const mayClose = () => {
    const asks = isEdited.current && !action.danger && !asksToDiscard;
    setAsksToDiscard(asks);
    return !asks;
  };
  const footer = asksToDiscard ? (
    <>
      <p role="alert" className="min-w-0 flex-1 self-center text-sm">
        Your changes will be lost.
      </p>
      <Button key="keep" autoFocus onClick={() => setAsksToDiscard(false)}>
        Keep editing
      </Button>
      <Button key="discard" variant="danger" onClick={close}>
        Discard changes
      </Button>
    </>
  ) : (
    <>
      {/* A touch screen has no tooltips, and the cause can be scrolled out of view. */}
      {blocked && <p className="line-clamp-2 min-w-0 flex-1 self-center text-xs leading-4 text-soft">{blocked}</p>}
      <Button data-autofocus={action.danger || undefined} onClick={close}>
        Cancel
      </Button>
      <Button type="submit" form={formId} data-autofocus variant={action.danger ? "danger" : "primary"} loading={isPending} disabledReason={blocked}>
        {action.submitLabel ?? action.label}
      </Button>
    </>
  );
  return (
    <Dialog title={title} size={action.size} onClose={close} mayClose={mayClose} footer={footer}>
      <form
        ref={form}
        id={formId}
        className="space-y-4"
        onChange={() => {
          isEdited.current = true;
          setAsksToDiscard(false);
          refreshCommands();
        }}
        onClickCapture={refreshCommands}
        onSubmit={(event) => {
          event.preventDefault();
          if (!isPending && !blocked) mutate(values());
        }}
      >
        <SubmitBlocker value={setBlocked}>{action.dialog}</SubmitBlocker>
        {retrying && <RetryBanner cause={retrying} />}
        {isError && completed > 0 && <p>Completed {completed} of the requests. The next one failed:</p>}
        {isError && (
          <div ref={reveal}>
            <ErrorBanner error={mutation.error} />
          </div>
        )}
        <Disclosure summary="Copy as CLI or curl" onToggle={(event) => setCommands(event.currentTarget.open ? requestsOf(action, values()) : undefined)}>
          {commands && <Commands requests={commands} />}
        </Disclosure>
      </form>
    </Dialog>
  );
}

function Commands({ requests }: { requests: ActionRequest[] }) {
  if (requests.length === 0) return <p className="text-sm text-soft">Make a change to see its command.</p>;
  const curls = requests.filter((request) => !request.secret).map((request) => curl(request, location.origin));
  return (
    <>
      <CodeBlock label="CLI command">{requests.map((request) => request.cli).join("\n")}</CodeBlock>
      {curls.length > 0 && <CodeBlock label="curl command">{curls.join("\n")}</CodeBlock>}
    </>
  );
}

/** Scrolls to an error, which would otherwise appear below the visible part of a long form. */
function reveal(element: HTMLElement | null) {
  element?.scrollIntoView({ block: "nearest" });
}
