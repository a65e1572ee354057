import { optimus } from "../../api/client";
import type { Cluster, IdentityIssuer } from "../../api/types";
import { count } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { StatusBadge, Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import { Code, Message } from "../../ui/code";
import { Field, Input, optionalText } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { SettingRow } from "./setting-row";

const ROTATE_CA: Action = {
  label: "Rotate CA",
  title: "Rotate certificate authority",
  needs: ["cluster:admin"],
  dialog: <p>Every server and agent will receive a certificate from a new CA. The rotation runs in stages, and workloads keep running.</p>,
  request: () => ({ path: "/v1/cluster:rotate-ca", body: {}, cli: "optimus cluster rotate-ca" }),
  success: "CA rotation started.",
};

const ROTATE_ROOT_KEY: Action = {
  label: "Rotate root key",
  title: "Rotate root key",
  needs: ["cluster:admin"],
  dialog: <p>All servers must be reachable to receive the new key. Existing snapshots will still need the old key, which the servers keep.</p>,
  request: () => ({ path: "/v1/cluster:rotate-root-key", cli: "optimus cluster root-key rotate" }),
  success: "Root key rotated.",
};

const ROTATE_SIGNING_KEY: Action = {
  label: "Rotate signing key",
  title: "Rotate signing key",
  needs: ["admin"],
  dialog: <p>All existing access tokens will be rejected immediately. Users who are logged in will receive new tokens automatically.</p>,
  request: () => ({ path: "/v1/signing-keys:replace", cli: "optimus access rotate-signing-key" }),
  success: "Signing key rotated.",
};

const issuerAction = (current?: string): Action => ({
  label: "Change issuer",
  title: "Change token issuer",
  needs: ["admin"],
  dialog: (
    <>
      <p>
        External services will fetch <Code>/.well-known/openid-configuration</Code> from this URL to verify workload identity tokens.
      </p>
      <Field label="Issuer URL (optional)" hint="Leave empty to use the cluster ID. Verifiers will then need a copy of the public keys.">
        <Input name="issuer" type="url" pattern="https://.*" placeholder="https://optimus.example.com" defaultValue={current?.startsWith("https://") ? current : ""} />
      </Field>
    </>
  ),
  request: (form) => {
    const issuer = optionalText(form, "issuer");
    return { method: "PUT", path: "/v1/identity-issuer", body: { issuer }, cli: optimus("access", "issuer", issuer ?? "none") };
  },
  success: "Token issuer changed.",
});

export function KeySettings() {
  const cluster = useGet<Cluster>("/v1/cluster");
  const issuer = useGet<IdentityIssuer>("/v1/identity-issuer").data?.issuer;
  return (
    <Card flush title="Certificates and keys">
      <Loaded of={cluster} lines={8}>
        {({ ca, rotation }) => (
          <>
            <SettingRow
              title="Certificate authority"
              status={rotation ? <StatusBadge status={rotation.phase} tone="busy" /> : <Tag>{ca ? `Rotated ${count(ca, "time", "times")}` : "Never rotated"}</Tag>}
              control={<ActionButton action={{ ...ROTATE_CA, hidden: !!rotation }} />}
            >
              {rotation ? <Message>{rotation.text}</Message> : "Signs the certificates of servers and agents. Rotate it periodically, or if it may have been compromised."}
            </SettingRow>
            <SettingRow title="Root key" control={<ActionButton action={ROTATE_ROOT_KEY} />}>
              Encrypts the CA's private key. It is required to restore a cluster snapshot.
            </SettingRow>
            <SettingRow title="Signing key" control={<ActionButton action={ROTATE_SIGNING_KEY} />}>
              Signs the access tokens of users.
            </SettingRow>
            <SettingRow title="Token issuer" status={issuer && <Code>{issuer}</Code>} control={<ActionButton action={issuerAction(issuer)} />}>
              Identifies this cluster in the identity tokens that workloads present to external services.
            </SettingRow>
          </>
        )}
      </Loaded>
    </Card>
  );
}
