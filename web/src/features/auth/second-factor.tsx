/** The steps of a login after the password: entering a code, or setting up an authenticator app. */
import { useMutation, useQuery } from "@tanstack/react-query";
import { type ReactNode, useId } from "react";
import { post, save } from "../../api/client";
import type { TwoFactorSetup } from "../../api/types";
import { StandalonePage } from "../../app/standalone-page";
import { ErrorBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { CodeBlock } from "../../ui/code";
import { Field, formText, Input } from "../../ui/form";
import { Skeleton } from "../../ui/skeleton";
import type { Account } from "./credentials";

interface StepProps {
  account: Account;
  onDone: () => void;
  onCancel: () => void;
}

export function SecondFactor({ step, ...props }: StepProps & { step: "code" | "setup" }) {
  return step === "code" ? <CodeStep {...props} /> : <SetupStep {...props} />;
}

export function CodeField({ hint = "From your authenticator app. If you have lost it, enter a recovery code.", autoFocus }: { hint?: string; autoFocus?: boolean }) {
  return (
    <Field label="Two-factor code" hint={hint}>
      <Input name="otp" required autoComplete="one-time-code" autoFocus={autoFocus} className="min-h-10 font-mono" />
    </Field>
  );
}

export function RecoveryCodes({ codes }: { codes: string[] }) {
  const text = codes.join("\n");
  return (
    <div className="space-y-3">
      <p>Store these recovery codes safely. Each replaces your authenticator app once. They will not be shown again.</p>
      <CodeBlock label="recovery codes">{text}</CodeBlock>
      <Button icon="download" onClick={() => save(new Blob([`${text}\n`]), "optimus-recovery-codes.txt")}>
        Download codes
      </Button>
    </div>
  );
}

function CodeForm({ label, loading, onSubmit, children }: { label: string; loading: boolean; onSubmit: (otp: string) => void; children: ReactNode }) {
  return (
    <form
      className="space-y-4"
      onSubmit={(event) => {
        event.preventDefault();
        if (!loading) onSubmit(formText(new FormData(event.currentTarget), "otp"));
      }}
    >
      {children}
      <Button type="submit" variant="primary" size="lg" className="w-full" loading={loading}>
        {label}
      </Button>
    </form>
  );
}

function CodeStep({ account, onDone, onCancel }: StepProps) {
  const login = useMutation({ mutationFn: (otp: string) => post("/v1/sessions", { ...account, otp }), onSuccess: onDone });
  return (
    <StandalonePage title="Two-factor login">
      {login.isError && <ErrorBanner error={login.error} />}
      <CodeForm label="Verify code" loading={login.isPending} onSubmit={login.mutate}>
        <CodeField autoFocus />
      </CodeForm>
      <Button size="lg" className="w-full" onClick={onCancel}>
        Cancel
      </Button>
    </StandalonePage>
  );
}

/** The colours are fixed, because scanners may not read an inverted code. */
function QrCode({ rows }: { rows: string[] }) {
  const path = rows.flatMap((row, y) => [...row.matchAll(/1+/g)].map(({ 0: run, index }) => `M${index} ${y}h${run.length}v1H${index}z`)).join("");
  return (
    <svg role="img" aria-label="QR code of the setup key" viewBox={`0 0 ${rows.length} ${rows.length}`} shapeRendering="crispEdges" className="mx-auto size-52 rounded-md">
      <rect width="100%" height="100%" fill="#fff" />
      <path d={path} fill="#000" />
    </svg>
  );
}

function SetupStep({ account, onDone, onCancel }: StepProps) {
  // Every request returns another secret, so the first must stay while the user switches to the app.
  const setup = useQuery({ queryKey: ["two-factor-setup", useId()], queryFn: () => post<TwoFactorSetup>("/v1/two-factor:begin", account), staleTime: "static", gcTime: 0 });
  const enable = useMutation({ mutationFn: (otp: string) => post<{ recovery_codes: string[] }>("/v1/sessions", { ...account, otp, totp_secret: setup.data?.totp_secret }) });
  if (enable.isSuccess) {
    return (
      <StandalonePage title="Recovery codes">
        <RecoveryCodes codes={enable.data.recovery_codes} />
        <Button variant="primary" size="lg" className="w-full" onClick={onDone}>
          Continue
        </Button>
      </StandalonePage>
    );
  }
  return (
    <StandalonePage title="Two-factor setup">
      {setup.isPending && <Skeleton lines={4} />}
      {setup.isError && <ErrorBanner error={setup.error} />}
      {setup.data && (
        <CodeForm label="Enable two-factor login" loading={enable.isPending} onSubmit={enable.mutate}>
          <p>Scan this code with an authenticator app, or enter the setup key below it.</p>
          <QrCode rows={setup.data.qr_code} />
          <CodeBlock label="setup key">{setup.data.totp_secret}</CodeBlock>
          {enable.isError && <ErrorBanner error={enable.error} />}
          <CodeField hint="The six digits that the app shows. This will end your other sessions." />
        </CodeForm>
      )}
      <Button size="lg" className="w-full" onClick={onCancel}>
        Cancel
      </Button>
    </StandalonePage>
  );
}
