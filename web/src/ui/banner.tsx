import type { ReactNode } from "react";
import { ApiError, type Retrying } from "../api/client";
import { hazardsOf } from "../api/hazards";
import type { Tone } from "../lib/phases";
import { Button } from "./button";
import { Code, Message } from "./code";
import { HazardList } from "./hazard-list";
import { Icon, type IconName } from "./icons";

const STYLES: Record<Tone, { box: string; colour: string; icon: IconName }> = {
  good: { box: "border-good-fill/30 bg-good-soft", colour: "text-good", icon: "success" },
  busy: { box: "border-busy-fill/30 bg-busy-soft", colour: "text-busy", icon: "info" },
  warn: { box: "border-warn-fill/35 bg-warn-soft", colour: "text-warn", icon: "warning" },
  bad: { box: "border-bad-fill/30 bg-bad-soft", colour: "text-bad", icon: "error" },
  idle: { box: "border-line bg-subtle", colour: "text-soft", icon: "info" },
};

const PERMISSION_DENIED = "OPT-1103";
const PRECONDITION_FAILED = "OPT-1131";

interface BannerProps {
  tone?: Tone;
  title?: ReactNode;
  actions?: ReactNode;
  /** Set this if the banner appears in response to an event, so that screen readers announce it. */
  role?: "alert" | "status";
  className?: string;
  children?: ReactNode;
}

export function Banner({ tone = "idle", title, actions, role, className = "", children }: BannerProps) {
  const { box, colour, icon } = STYLES[tone];
  return (
    <div role={role} className={`flex flex-wrap items-center gap-x-4 gap-y-2 rounded-lg border px-3.5 py-3 ${box} ${className}`}>
      <div className="flex min-w-0 flex-1 basis-64 gap-2.5">
        <Icon name={icon} className={`mt-0.5 size-4.5 ${colour}`} />
        <div className="min-w-0 flex-1 space-y-0.5 break-words">
          {title && <p className="font-semibold">{title}</p>}
          {children && <div>{children}</div>}
        </div>
      </div>
      {actions && <div className="flex flex-wrap items-center gap-2">{actions}</div>}
    </div>
  );
}

/** Explains why a change has not been accepted yet. */
export function RetryBanner({ cause: { pull } }: { cause: Retrying }) {
  return (
    <Banner tone={pull ? "busy" : "warn"} role="status" title={pull ? <Message>{pull}</Message> : "Waiting for a server"}>
      The request will be retried for {pull ? "as long as the pull advances" : "two minutes"} and applied only once. Leave to stop retrying.
    </Banner>
  );
}

/** Shows a failed request with the server's hint, field errors and request ID. */
export function ErrorBanner({ error, onRetry, className }: { error: unknown; onRetry?: () => void; className?: string }) {
  const problem = error instanceof ApiError ? error.problem : undefined;
  // A read that the user's roles do not allow is not a failure, and a retry would not help.
  if (onRetry && problem?.code === PERMISSION_DENIED) {
    return (
      <Banner className={className} title="Your roles do not allow you to view this">
        <Message>{problem.detail}</Message>
      </Banner>
    );
  }
  const hazards = hazardsOf(error);
  if (hazards.length > 0) {
    return (
      <Banner tone="warn" role="alert" className={className} title="The change was held, and has not been made">
        <HazardList hazards={hazards} />
      </Banner>
    );
  }
  // `fetch` reports a network failure as a TypeError.
  const fallback = error instanceof Error && !(error instanceof TypeError) ? error.message : "Cannot reach the server";
  return (
    <Banner tone="bad" role="alert" className={className} title={<Message>{problem ? problem.detail || problem.title : fallback}</Message>} actions={onRetry && <Button onClick={onRetry}>Retry</Button>}>
      {problem && (
        <>
          <Message>{problem.code === PRECONDITION_FAILED ? "Another user or tab wrote it first, and that change was kept." : problem.hint}</Message>
          {problem.errors?.map(({ pointer, message }) => (
            <p key={`${pointer} ${message}`}>
              <Code>{pointer}</Code> {message}
            </p>
          ))}
          {problem.code && (
            <p className="mt-1 text-xs text-soft">
              {problem.code} · Request ID {problem.request_id}
            </p>
          )}
        </>
      )}
    </Banner>
  );
}
