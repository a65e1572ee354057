import { useSearch } from "@tanstack/react-router";
import { useMe, useScopesWith } from "../../api/me";
import { useSetSearch } from "../../app/scope";
import { ActionButton } from "../../ui/action";
import { PageHeader } from "../../ui/page-header";
import { Permitted } from "../../ui/permitted";
import { selectedOption, Tabs } from "../../ui/tabs";
import { ApiKeys, CREATE_KEY } from "./api-keys";
import { Invitations, inviteAction } from "./invitations";
import { PermissionCheck } from "./permission-check";
import { Providers, providerAction } from "./providers";
import { Bindings } from "./role-bindings";
import { CREATE_ROLE, Roles } from "./role-matrix";
import { changePasswordAction, Sessions } from "./sessions";
import { TwoFactorCard } from "./two-factor";
import { ADD_USER, Users } from "./users";

const TABS = [
  { value: "users", label: "Users" },
  { value: "invitations", label: "Invitations" },
  { value: "roles", label: "Roles" },
  { value: "keys", label: "API keys" },
  { value: "sessions", label: "Sessions" },
  { value: "providers", label: "Identity providers" },
  { value: "check", label: "Check permissions" },
] as const;

export function AccessPage() {
  const tab = selectedOption(TABS, useSearch({ from: "/shell/access" }).tab);
  const setSearch = useSetSearch();
  const me = useMe();
  const managed = useScopesWith("access")?.[0];
  const invite = inviteAction(managed);
  const primary = { users: invite, invitations: invite, roles: CREATE_ROLE, keys: CREATE_KEY, sessions: changePasswordAction(me), providers: providerAction(), check: undefined }[tab];
  return (
    <>
      <PageHeader title="Access" primary={primary} cli="optimus access">
        {tab === "users" && <ActionButton action={ADD_USER} />}
      </PageHeader>
      <Tabs label="Access" options={TABS} value={tab} onChange={(next) => setSearch({ tab: next, user: undefined, permission: undefined, in: undefined })}>
        {tab === "users" && (
          <>
            <Permitted permission="access" what="the users"><Users /></Permitted>
            {managed && <Bindings />}
          </>
        )}
        {tab === "invitations" && (managed ? <Invitations /> : <Permitted permission="access" />)}
        {tab === "roles" && <Roles />}
        {tab === "keys" && <ApiKeys />}
        {tab === "sessions" && (
          <>
            <TwoFactorCard />
            <Sessions />
          </>
        )}
        {tab === "providers" && <Permitted permission="access"><Providers /></Permitted>}
        {tab === "check" && <PermissionCheck />}
      </Tabs>
    </>
  );
}
