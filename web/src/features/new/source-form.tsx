import { useMutation, useQueryClient } from "@tanstack/react-query";
import { type LinkOptions, useNavigate } from "@tanstack/react-router";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { type Call, type Retrying, sendSurely } from "../../api/client";
import { sendAccepting } from "../../api/hazards";
import type { Hazard } from "../../api/types";
import { confirmHazards } from "../../ui/action/hazard-prompt";
import { ErrorBanner, RetryBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { Card } from "../../ui/card";
import { PATTERNS } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { SubmitBlocker } from "../../ui/prevent-submit";
import { NEW_BREADCRUMB } from "./sources";

/** The attributes of an input for the name of a project, environment or workload. */
export const NAME_INPUT = { required: true, pattern: PATTERNS.name, title: "Lowercase letters, digits and hyphens, starting with a letter" };

/** Sends a change, and retries it while no server is available and the user stays on the page. If the change is held, the user is asked. */
export type Send = <T>(call: Call) => Promise<T>;

interface SourceFormProps {
  title: string;
  description: string;
  submitLabel: string;
  disabledReason?: string | false;
  /** Returns the next page, or nothing to stay on the form. */
  submit: (form: FormData, send: Send) => Promise<LinkOptions | undefined>;
  children: ReactNode;
}

/** The page of a source that is described by a form. After an error, the form keeps its values. */
export function SourceForm({ title, description, submitLabel, disabledReason, submit, children }: SourceFormProps) {
  const navigate = useNavigate();
  const client = useQueryClient();
  const [retrying, setRetrying] = useState<Retrying>();
  const [blocked, setBlocked] = useState<string>();
  const attempt = useRef<AbortController>(null);
  useEffect(() => () => attempt.current?.abort(), []);
  const { mutate, isPending, error } = useMutation({
    mutationFn: (form: FormData) => {
      attempt.current = new AbortController();
      const { signal } = attempt.current;
      const confirm = async (hazards: Hazard[]) => {
        setRetrying(undefined);
        return !signal.aborted && confirmHazards(hazards);
      };
      return submit(form, (call) => sendAccepting(call, (next) => sendSurely(next, signal, setRetrying), confirm));
    },
    networkMode: "always",
    onSettled: () => {
      setRetrying(undefined);
      void client.invalidateQueries();
    },
  });
  return (
    <>
      <PageHeader title={title} description={description} breadcrumb={NEW_BREADCRUMB} />
      <Card className="max-w-2xl">
        <form
          className="space-y-4"
          onSubmit={(event) => {
            event.preventDefault();
            if (!isPending && !blocked && !disabledReason) mutate(new FormData(event.currentTarget), { onSuccess: (next) => next && void navigate(next) });
          }}
        >
          <SubmitBlocker value={setBlocked}>{children}</SubmitBlocker>
          {retrying && <RetryBanner cause={retrying} />}
          {error && <ErrorBanner error={error} />}
          <Button type="submit" variant="primary" loading={isPending} disabledReason={blocked || disabledReason}>
            {submitLabel}
          </Button>
        </form>
      </Card>
    </>
  );
}
