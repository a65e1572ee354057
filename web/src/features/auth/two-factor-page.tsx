import { useNavigate } from "@tanstack/react-router";
import { useState } from "react";
import { useMe } from "../../api/me";
import { StandalonePage } from "../../app/standalone-page";
import { Button } from "../../ui/button";
import { Field, formText, Input } from "../../ui/form";
import type { Account } from "./credentials";
import { SecondFactor } from "./second-factor";
import { sessionState } from "./session";

/** Enables two-factor login for a logged-in user. It is outside the shell, because enabling replaces the session. */
export function TwoFactorPage() {
  const navigate = useNavigate();
  const [account, setAccount] = useState<Account>();
  const leave = () => void navigate({ to: "/access", search: { tab: "sessions" } });
  const finish = () => {
    sessionState.set("open");
    leave();
  };
  return account ? <SecondFactor step="setup" account={account} onDone={finish} onCancel={() => setAccount(undefined)} /> : <PasswordStep onSubmit={setAccount} onCancel={leave} />;
}

function PasswordStep({ onSubmit, onCancel }: { onSubmit: (account: Account) => void; onCancel: () => void }) {
  const user = useMe()?.user;
  return (
    <StandalonePage title="Two-factor setup">
      <form
        className="space-y-4"
        onSubmit={(event) => {
          event.preventDefault();
          if (user) onSubmit({ user, password: formText(new FormData(event.currentTarget), "password") });
        }}
      >
        <Field label="Current password">
          <Input name="password" type="password" required autoFocus autoComplete="current-password" className="min-h-10" />
        </Field>
        <Button type="submit" variant="primary" size="lg" className="w-full" disabledReason={!user && "Log in with a password first"}>
          Continue
        </Button>
      </form>
      <Button size="lg" className="w-full" onClick={onCancel}>
        Cancel
      </Button>
    </StandalonePage>
  );
}
