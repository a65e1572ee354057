import { useMutation, useQueryClient } from "@tanstack/react-query";
import { useRouter } from "@tanstack/react-router";
import { lazy, Suspense, type SyntheticEvent, useCallback, useEffect } from "react";
import { post } from "../../api/client";
import { StandalonePage } from "../../app/standalone-page";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { CodeBlock } from "../../ui/code";
import { Disclosure, Field, formText, Input } from "../../ui/form";
import { type Credential, parseLoginCode, providerError, secondFactorStep, takeUrlCredential } from "./credentials";
import { ProviderButtons } from "./provider-buttons";
import { onLoginInAnotherTab, sessionState, takeRequestedPage } from "./session";

const SecondFactor = lazy(() => import("./second-factor").then((module) => ({ default: module.SecondFactor })));

export function LoginPage() {
  const { history } = useRouter();
  const client = useQueryClient();
  const enter = useCallback(() => {
    sessionState.set("open");
    client.removeQueries();
    history.replace(takeRequestedPage());
  }, [client, history]);
  const login = useMutation({ mutationFn: (credential: Credential) => post("/v1/sessions", credential), onSuccess: enter });
  const step = secondFactorStep(login.error);
  // A setup must stay open until the user has stored the recovery codes.
  const isBusy = step === "setup" || login.isPending;
  useEffect(() => (isBusy ? undefined : onLoginInAnotherTab(enter)), [isBusy, enter]);
  const { mutate } = login;
  useEffect(() => {
    const credential = takeUrlCredential();
    if (credential) mutate(credential);
  }, [mutate]);
  const submit = (read: (form: FormData) => Credential) => (event: SyntheticEvent<HTMLFormElement>) => {
    event.preventDefault();
    mutate(read(new FormData(event.currentTarget)));
  };
  if (step && login.variables && "user" in login.variables) {
    return (
      <Suspense>
        <SecondFactor step={step} account={login.variables} onDone={enter} onCancel={login.reset} />
      </Suspense>
    );
  }
  return (
    <StandalonePage title="Log in">
      {providerError && <Banner tone="bad" role="alert" title={`The identity provider denied the login: ${providerError.replaceAll("_", " ")}`} />}
      {login.error && <ErrorBanner error={login.error} />}
      {sessionState.get() === "ended" && login.isIdle && (
        <Banner role="status" title="Your session has ended">
          It expired or was revoked. Log in again to continue.
        </Banner>
      )}
      <ProviderButtons />
      <form className="space-y-4" onSubmit={submit((form) => ({ user: formText(form, "user").trim(), password: formText(form, "password") }))}>
        <Field label="Username">
          <Input name="user" required autoComplete="username" className="min-h-10" />
        </Field>
        <Field label="Password">
          <Input name="password" type="password" required autoComplete="current-password" className="min-h-10" />
        </Field>
        <Button type="submit" variant="primary" size="lg" className="w-full" loading={login.isPending}>
          Log in
        </Button>
      </form>
      <Disclosure summary="Use a one-time login link" className="border-t border-line pt-4">
        <p className="text-soft">No account yet? Run this command on a server to create a link:</p>
        <CodeBlock>optimus console</CodeBlock>
        <form className="space-y-3" onSubmit={submit((form) => ({ code: parseLoginCode(formText(form, "code")) }))}>
          <Field label="Link or code">
            <Input name="code" required className="min-h-10" />
          </Field>
          <Button type="submit" size="lg" className="w-full" loading={login.isPending}>
            Log in with link
          </Button>
        </form>
      </Disclosure>
    </StandalonePage>
  );
}
