import { optimus } from "../../api/client";
import type { Me, Session } from "../../api/types";
import type { Action } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Field, formText, Input, optionalText } from "../../ui/form";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { CodeField } from "../auth/second-factor";
import { PasswordField } from "./fields";
import { useTwoFactor } from "./two-factor";

const CodeFieldIfEnabled = () => useTwoFactor().data?.enabled && <CodeField />;

export const changePasswordAction = (me?: Me): Action => ({
  label: "Change password",
  title: "Change your password",
  icon: "key",
  // The admin token has no password.
  hidden: !me?.user,
  dialog: (
    <>
      <Field label="Current password">
        <Input type="password" name="present" required autoComplete="current-password" />
      </Field>
      <PasswordField label="New password" name="new" required hint="This will end your other sessions." />
      <CodeFieldIfEnabled />
    </>
  ),
  request: (form) => ({ method: "PUT", path: "/v1/me/password", body: { present: formText(form, "present"), new: formText(form, "new"), otp: optionalText(form, "otp") }, cli: "optimus access passwd", secret: true }),
  success: "Password changed.",
});

const endAction = ({ id, user, current }: Session): Action => ({
  label: "End session",
  title: `End session of ${user}`,
  icon: "logout",
  danger: true,
  dialog: <p>{current ? "This is your current session. You will be logged out." : `${user} will have to log in again on that device.`}</p>,
  request: () => ({ method: "DELETE", path: `/v1/sessions/${id}`, cli: optimus("access", "sessions", "rm", id) }),
  success: "Session ended.",
});

const clientKind = (session: Session) => (session.browser ? "Browser" : "CLI or API");

const COLUMNS: Column<Session>[] = [
  {
    header: "User",
    cell: (session) => (
      <>
        <span className="font-medium">{session.user}</span> {session.current && <Tag tone="accent">this session</Tag>}
        <span className="block text-xs text-soft md:hidden">{clientKind(session)}</span>
      </>
    ),
  },
  { header: "Client", showFrom: "md", cell: (session) => <span title={session.client}>{clientKind(session)}</span> },
  { header: "IP address", showFrom: "md", cell: (session) => <code className="text-xs">{session.address}</code> },
  { header: "Last active", align: "right", width: "7rem", cell: (session) => <Time at={session.used_at} /> },
  { header: "Started", showFrom: "md", align: "right", width: "7rem", cell: (session) => <Time at={session.created_at} /> },
  { header: "Expires", showFrom: "md", align: "right", width: "7rem", cell: (session) => <Time at={session.expires_at} /> },
];

export function Sessions() {
  return (
    <Card flush>
      <List<Session>
        label="Sessions"
        path="/v1/sessions"
        rowKey={(session) => session.id}
        columns={COLUMNS}
        rowMenu={{ name: (session) => `session of ${session.user}`, actions: (session) => [endAction(session)] }}
        empty={<EmptyState icon="monitor" title="No user sessions">Logins with the admin token, such as this one, are not listed.</EmptyState>}
      />
    </Card>
  );
}
