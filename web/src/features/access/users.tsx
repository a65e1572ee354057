import { optimus } from "../../api/client";
import type { HeldRole, User } from "../../api/types";
import { type Action, ActionButton, type ActionList } from "../../ui/action";
import { StatusBadge, Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { ConfirmName, Field, formText, Input, optionalText } from "../../ui/form";
import { List } from "../../ui/virtual-list";
import { scopeText } from "../workloads/links";
import { PasswordField } from "./fields";
import { grantAction } from "./role-bindings";

export const ADD_USER: Action = {
  label: "Add user",
  title: "Add user",
  icon: "plus",
  needs: ["access"],
  dialog: (
    <>
      <Field label="Username" hint="Users of single sign-on are created at their first login. Do not add them here.">
        <Input name="name" required />
      </Field>
      <PasswordField label="Password (optional)" hint="Without a password, the user can only use API keys." />
      <p className="text-soft">A new user has no permissions until you grant a role.</p>
    </>
  ),
  request: (form) => {
    const [name, password] = [optionalText(form, "name"), formText(form, "password") || undefined];
    return { path: "/v1/users", body: { name, password }, cli: optimus("access", "users", "add", name ?? "NAME", !password && "--no-password"), secret: true };
  },
  success: "User added.",
};

function userActions({ name, disabled, two_factor }: User): ActionList {
  const path = `/v1/users/${encodeURIComponent(name)}`;
  const cli = (command: string) => optimus("access", "users", command, name);
  return [
    grantAction(name),
    { label: "Check permissions", icon: "shield", link: { to: "/access", search: { tab: "check", user: name } } },
    {
      label: "Reset password",
      title: `Reset password of ${name}`,
      icon: "key",
      needs: ["access"],
      dialog: <PasswordField label="New password" required hint={`This will end all sessions of ${name}.`} />,
      request: (form) => ({ method: "PUT", path, body: { password: formText(form, "password") }, cli: cli("passwd"), secret: true }),
      success: `Password of ${name} reset.`,
    },
    {
      label: "Reset two-factor login",
      title: `Reset two-factor login of ${name}`,
      icon: "shield",
      danger: true,
      hidden: !two_factor,
      needs: ["access"],
      dialog: <p>This will remove the second factor of {name} and end their sessions. Their password alone will then log in or set up a new one, so make sure that the request came from {name}.</p>,
      request: () => ({ path: `${path}:reset-two-factor`, cli: optimus("access", "2fa", "reset", name) }),
      success: `Two-factor login of ${name} reset.`,
    },
    {
      label: "Enable user",
      title: `Enable ${name}`,
      icon: "play",
      hidden: !disabled,
      needs: ["access"],
      request: () => ({ method: "PUT", path, body: { disabled: false }, cli: cli("enable") }),
      success: `${name} enabled.`,
    },
    {
      label: "Disable user",
      title: `Disable ${name}`,
      icon: "pause",
      danger: true,
      hidden: disabled,
      needs: ["access"],
      dialog: <p>This will end all sessions of {name} and reject the user's password and API keys. Role bindings are kept.</p>,
      request: () => ({ method: "PUT", path, body: { disabled: true }, cli: cli("disable") }),
      success: `${name} disabled.`,
    },
    {
      label: "Delete user",
      title: `Delete ${name}`,
      icon: "trash",
      danger: true,
      needs: ["access"],
      dialog: (
        <>
          <p>This will also delete the role bindings, sessions and API keys of {name}. Audit log entries are kept.</p>
          <ConfirmName name={name} />
        </>
      ),
      request: () => ({ method: "DELETE", path, cli: cli("rm") }),
      success: `${name} deleted.`,
    },
  ];
}

function HeldRoles({ roles }: { roles: HeldRole[] }) {
  if (roles.length === 0) return <span className="text-soft">No roles</span>;
  return roles.map((held) => (
    <span key={`${held.role} ${scopeText(held)} ${held.group}`} className="mr-2.5 text-soft">
      <Tag tone="accent">{held.role}</Tag> {scopeText(held)}
      {held.group && ` via ${held.group}`}{" "}
    </span>
  ));
}

const COLUMNS: Column<User>[] = [
  {
    header: "Name",
    width: "25%",
    cell: ({ name, disabled }) => (
      <>
        <span className="font-medium">{name}</span>
        {disabled && <span className="block text-xs text-soft md:hidden">Disabled</span>}
      </>
    ),
  },
  { header: "Status", showFrom: "md", width: "7.5rem", cell: ({ disabled }) => <StatusBadge status={disabled ? "disabled" : "enabled"} tone={disabled ? "idle" : "good"} /> },
  { header: "Roles", cell: ({ roles }) => <HeldRoles roles={roles} /> },
  { header: "Login method", showFrom: "md", width: "11rem", cell: ({ password, two_factor, provider }) => [password && (two_factor ? "Password and 2FA" : "Password"), provider].filter(Boolean).join(", ") || "API keys only" },
];

export function Users() {
  return (
    <Card flush>
      <List<User>
        label="Users"
        path="/v1/users"
        rowKey={(user) => user.name}
        columns={COLUMNS}
        rowMenu={{ name: (user) => user.name, actions: userActions }}
        empty={
          <EmptyState icon="access" title="No users yet" action={<ActionButton action={{ ...ADD_USER, label: "Add the first user" }} />}>
            Anyone with the admin token has full access. Add a user for each person, then store the token somewhere safe.
          </EmptyState>
        }
      />
    </Card>
  );
}
