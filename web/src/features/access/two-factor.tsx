import { useMay } from "../../api/me";
import type { TwoFactorStatus } from "../../api/types";
import { count } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Card } from "../../ui/card";
import { formText } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { CodeField, RecoveryCodes } from "../auth/second-factor";

const PATH = "/v1/two-factor";

export const useTwoFactor = () => useGet<TwoFactorStatus>(PATH);

const ENABLE: Action = { label: "Enable two-factor login", icon: "shield", link: { to: "/two-factor" } };

function confirmedWithCode(verb: string, command: string, warning: string): Pick<Action, "dialog" | "request"> {
  return {
    dialog: (
      <>
        <p>{warning}</p>
        <CodeField />
      </>
    ),
    request: (form) => ({ path: `${PATH}:${verb}`, body: { otp: formText(form, "otp") }, cli: `optimus access 2fa ${command}`, secret: true }),
  };
}

const REPLACE_CODES: Action<{ recovery_codes: string[] }> = {
  label: "Replace recovery codes",
  ...confirmedWithCode("replace-recovery-codes", "recovery-codes", "Your current recovery codes will stop working."),
  result: ({ recovery_codes }) => <RecoveryCodes codes={recovery_codes} />,
};

const disableAction = (required: boolean): Action => ({
  label: required ? "Change app" : "Disable two-factor login",
  danger: !required,
  ...confirmedWithCode("disable", "disable", required ? "This will end all your sessions. You will set up the new app at your next login." : "Your password alone will log you in. This will end your other sessions."),
  success: "Second factor removed.",
});

const policyAction = (required: boolean): Action => ({
  label: required ? "Require for all users" : "Make optional",
  title: required ? "Require two-factor login" : "Make two-factor login optional",
  needs: ["admin"],
  dialog: <p>{required ? "This will end the sessions of all users who have a password but no second factor. They will set one up at their next login. API keys, single sign-on and the admin token are not affected." : "Users will be able to log in with a password alone. Those who have a second factor will keep it."}</p>,
  request: () => ({ path: `${PATH}:require`, body: { required }, cli: `optimus access 2fa require${required ? "" : " --off"}` }),
  success: `Two-factor login is ${required ? "required" : "optional"}.`,
});

const ROW = "flex flex-wrap items-center gap-2";
const TEXT = "min-w-0 flex-1 basis-64";

export function TwoFactorCard() {
  const isAdmin = useMay(["admin"]);
  return (
    <Card title="Two-factor login">
      <Loaded of={useTwoFactor()} lines={2}>
        {({ required, has_password, enabled, recovery_codes_left }) => (
          <div className="space-y-4">
            {has_password && (
              <div className={ROW}>
                <p className={TEXT}>
                  <StatusBadge status={enabled ? "enabled" : "disabled"} tone={enabled ? "good" : "idle"} /> {enabled ? `You have ${count(recovery_codes_left, "recovery code", "recovery codes")} left.` : "Your password alone logs you in."}
                </p>
                {enabled ? (
                  <>
                    <ActionButton action={REPLACE_CODES} />
                    <ActionButton action={disableAction(required)} />
                  </>
                ) : (
                  <ActionButton action={ENABLE} />
                )}
              </div>
            )}
            <div className={ROW}>
              <p className={`${TEXT} text-soft`}>A second factor is {required ? "required" : "optional"} for password logins in this cluster.</p>
              {isAdmin && <ActionButton action={policyAction(!required)} />}
            </div>
          </div>
        )}
      </Loaded>
    </Card>
  );
}
