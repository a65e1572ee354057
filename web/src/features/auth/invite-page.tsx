import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { Link, useLocation, useNavigate } from "@tanstack/react-router";
import { useEffect, useState } from "react";
import { get, post } from "../../api/client";
import type { Invitation, Me } from "../../api/types";
import { StandalonePage } from "../../app/standalone-page";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Button, buttonClass } from "../../ui/button";
import { Field, formText, Input } from "../../ui/form";
import { isMissing } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { PasswordField, scopeArgument } from "../access/fields";
import { type Account, secondFactorStep } from "./credentials";
import { ProviderButtons } from "./provider-buttons";
import { SecondFactor } from "./second-factor";
import { invitationToken, rememberPage, sessionState } from "./session";

/** Moves the link's token from the address bar to the tab's storage, where it survives a login. */
function useToken() {
  const navigate = useNavigate();
  const linked = useLocation({ select: ({ hash }) => hash.match(/^invitation=(\w+)/)?.[1] });
  const [token, setToken] = useState(invitationToken.get);
  useEffect(() => {
    if (!linked) return;
    invitationToken.set(linked);
    setToken(linked);
    void navigate({ to: "/invite", replace: true });
  }, [linked, navigate]);
  return linked ?? token;
}

export function InvitePage() {
  const token = useToken();
  const invitation = useQuery({ queryKey: ["invitation", token], queryFn: () => post<Invitation>("/v1/invitations:inspect", { token }), enabled: !!token, refetchOnWindowFocus: false });
  const me = useQuery({ queryKey: ["invited-user"], queryFn: () => get<Me>("/v1/me").catch(() => null) });
  const client = useQueryClient();
  const navigate = useNavigate();
  // Set if the account has been created, but needs a second factor before it can log in.
  const [created, setCreated] = useState<Account>();
  const enter = () => {
    invitationToken.set(null);
    sessionState.set("open");
    client.removeQueries({ type: "inactive" });
    return navigate({ to: "/", search: { project: invitation.data?.project ?? undefined, environment: invitation.data?.environment ?? undefined }, replace: true });
  };
  if (created) return <SecondFactor step="setup" account={created} onDone={enter} onCancel={() => void navigate({ to: "/login" })} />;
  if (!token || isMissing(invitation.error)) {
    return (
      <StandalonePage title="Invitation">
        <Banner tone="warn" title="This invitation is not valid">
          The link is incomplete, has expired, was revoked or has already been used. Ask the sender for a new one, or log in if you have accepted it.
        </Banner>
        <Link to="/" className={`w-full ${buttonClass("secondary", "lg")}`}>
          Open console
        </Link>
      </StandalonePage>
    );
  }
  return (
    <StandalonePage title="Invitation">
      {invitation.isError && <ErrorBanner error={invitation.error} onRetry={() => void invitation.refetch()} />}
      {invitation.isPending || me.isPending ? <Skeleton lines={4} /> : invitation.data && <Offer token={token} invitation={invitation.data} user={me.data?.user} onAccepted={enter} onSetupRequired={setCreated} />}
    </StandalonePage>
  );
}

interface OfferProps {
  token: string;
  invitation: Invitation;
  user?: string | null;
  onAccepted: () => Promise<void>;
  onSetupRequired: (account?: Account) => void;
}

function Offer({ token, invitation, user, onAccepted, onSetupRequired }: OfferProps) {
  const accept = useMutation({
    mutationFn: (account?: Account) => (account ? post("/v1/sessions", { ...account, invitation: token }) : post("/v1/invitations:accept", { token })),
    onSuccess: onAccepted,
    onError: (error, account) => secondFactorStep(error) && onSetupRequired(account),
  });
  return (
    <>
      <p className="break-words">
        {invitation.invited_by ?? "An administrator"} has invited you as <b>{invitation.role}</b> in <b>{scopeArgument(invitation) || "all projects"}</b>.
      </p>
      {accept.isError && <ErrorBanner error={accept.error} />}
      {user ? (
        <Button variant="primary" size="lg" className="w-full whitespace-normal!" loading={accept.isPending} onClick={() => accept.mutate(undefined)}>
          Accept as {user}
        </Button>
      ) : (
        <>
          {!invitation.allows_sign_up && <p className="text-soft">Log in to accept. If you have no account, ask a cluster administrator to create one.</p>}
          <ProviderButtons />
          {invitation.allows_sign_up && <SignUpForm loading={accept.isPending} onSubmit={accept.mutate} />}
        </>
      )}
      <Link to="/login" onClick={rememberPage} className={`w-full ${buttonClass("secondary", "lg")}`}>
        {user ? "Use another account" : "Use an existing account"}
      </Link>
    </>
  );
}

function SignUpForm({ loading, onSubmit }: { loading: boolean; onSubmit: (account: Account) => void }) {
  const [mismatch, setMismatch] = useState(false);
  return (
    <form
      className="space-y-4"
      onSubmit={(event) => {
        event.preventDefault();
        const form = new FormData(event.currentTarget);
        const password = formText(form, "password");
        const matches = password === formText(form, "confirmation");
        setMismatch(!matches);
        if (matches && !loading) onSubmit({ user: formText(form, "user").trim(), password });
      }}
    >
      <Field label="Username" hint="In lowercase, such as ana or ana@example.com.">
        <Input name="user" required autoComplete="username" autoCapitalize="none" />
      </Field>
      <PasswordField label="Password" required />
      <Field label="Confirm password" error={mismatch ? "The passwords do not match." : undefined}>
        <Input name="confirmation" type="password" required autoComplete="new-password" />
      </Field>
      <Button type="submit" variant="primary" size="lg" className="w-full" loading={loading}>
        Create account
      </Button>
    </form>
  );
}
