import { useState } from "react";
import { optimus } from "../../api/client";
import type { Binding } from "../../api/types";
import { is } from "../../lib/filter";
import { type Action, ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Field, formText, Input, optionalText, Select } from "../../ui/form";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { scopeText } from "../workloads/links";
import { formScope, ScopeFields, scopeArgument } from "./fields";
import { inviteAction } from "./invitations";
import { useRoles } from "./roles";

const bindingCommand = (command: "grant" | "revoke", { user, group, role, ...scope }: Omit<Binding, "id" | "since">) =>
  optimus("access", command, user ?? group ?? "GROUP", role, !user && "--group", ["--in", scopeArgument(scope)]);

const subject = ({ user, group }: Binding) => user ?? `group ${group}`;

export function RoleField() {
  const roles = useRoles().data?.items ?? [];
  const [selected, setSelected] = useState<string>();
  const about = (roles.find((role) => role.name === selected) ?? roles[0])?.about;
  return (
    <Field label="Role" hint={about && <p className="first-letter:uppercase">{about}</p>}>
      <Select name="role" required onChange={(event) => setSelected(event.target.value)}>
        {roles.map((role) => (
          <option key={role.name}>{role.name}</option>
        ))}
      </Select>
    </Field>
  );
}

/** Grants a role to a user, or to a group if no user is given. */
export const grantAction = (user?: string): Action => ({
  label: user ? "Grant role" : "Grant role to group",
  title: `Grant role to ${user ?? "group"}`,
  submitLabel: "Grant role",
  icon: "plus",
  needs: ["access"],
  dialog: (
    <>
      {!user && (
        <Field label="Group" hint="The group's name in the identity provider.">
          <Input name="group" required />
        </Field>
      )}
      <RoleField />
      <ScopeFields />
    </>
  ),
  request: (form) => {
    const body = { user, group: optionalText(form, "group"), role: formText(form, "role"), ...formScope(form) };
    return { path: "/v1/bindings", body, cli: bindingCommand("grant", body) };
  },
  success: "Role granted.",
});

const revokeAction = (binding: Binding): Action => ({
  label: "Revoke role",
  title: `Revoke ${binding.role} from ${subject(binding)}`,
  icon: "trash",
  danger: true,
  needs: ["access", binding],
  dialog: (
    <p>
      This will remove the {binding.role} role from {subject(binding)} in {scopeArgument(binding) || "all projects"}.
    </p>
  ),
  request: () => ({ method: "DELETE", path: `/v1/bindings/${encodeURIComponent(binding.id)}`, cli: bindingCommand("revoke", binding) }),
  success: "Role revoked.",
});

const COLUMNS: Column<Binding>[] = [
  {
    header: "User or group",
    cell: ({ user, group }) => (
      <>
        <span className="font-medium">{user ?? group}</span> {!user && <Tag>group</Tag>}
      </>
    ),
  },
  {
    header: "Role",
    cell: (binding) => (
      <>
        <Tag tone="accent">{binding.role}</Tag>
        <span className="block text-xs text-soft md:hidden">{scopeText(binding)}</span>
      </>
    ),
  },
  { header: "Scope", showFrom: "md", cell: scopeText },
  { header: "Granted", showFrom: "md", align: "right", width: "8rem", cell: (binding) => <Time at={binding.since} /> },
];

/** Lists all role bindings, or the members of one project. */
export function Bindings({ project }: { project?: string }) {
  return (
    <Card flush title={project ? "Members" : "Role bindings"} actions={<ActionButton action={project ? inviteAction({ project }) : grantAction()} />}>
      <List<Binding>
        label="Role bindings"
        path="/v1/bindings"
        query={{ filter: is("project", project) }}
        rowKey={(binding) => binding.id}
        columns={COLUMNS}
        rowMenu={{ name: (binding) => `${binding.role} role of ${subject(binding)}`, actions: (binding) => [revokeAction(binding)] }}
        empty={<EmptyState title="No role bindings">Grant a role from a user's menu, or to a group of your identity provider.</EmptyState>}
      />
    </Card>
  );
}
