/** The cluster's bucket: its status, and the form that sets it up. */
import { optimus } from "../../api/client";
import { useMay } from "../../api/me";
import type { BucketOverview, SetBucketResponse } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Code, CodeBlock } from "../../ui/code";
import { Field, formText, Input } from "../../ui/form";
import { useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { Warnings } from "../configure/preview";

const PATH = "/v1/backups/bucket";
const POLL_MS = 10_000;

const COVERAGE: Record<BucketOverview["volumes"][number]["coverage"], string> = {
  copied: "A copy of each backup, and of its WAL if it has one",
  hourly: "Every hour",
  own_destination: "Not included: it has its own destination off the host",
  dump: "Only the output of its dump command",
  exempt: "Not included: a preview, or excluded in the project file",
  unused: "Not included: no workload uses it",
};

function setupAction({ bucket, volumes, needs_recovery_key }: BucketOverview): Action<SetBucketResponse> {
  return {
    label: bucket ? "Change bucket" : "Set up bucket",
    icon: "backups",
    needs: ["cluster:admin"],
    dialog: (
      <>
        <p>This will back up the users, secrets, domains, settings and code after each change{volumes.length > 0 && ", and these volumes"}. No workload will restart.</p>
        {volumes.length > 0 && (
          <ul className="space-y-1 text-sm">
            {volumes.map(({ project, environment, name, coverage }) => (
              <li key={`${project}/${environment}/${name}`}>
                <Code>{`${project}/${environment}/${name}`}</Code> <span className="text-soft">{COVERAGE[coverage]}</span>
              </li>
            ))}
          </ul>
        )}
        <Field label="Bucket" hint={`Add ?region=NAME on Amazon S3, or ?endpoint=URL at another provider.${bucket ? " After a move to another bucket, the backups in this one will no longer be listed." : ""}`}>
          <Input name="to" required pattern="s3://.+" placeholder="s3://acme/optimus" defaultValue={bucket?.to} />
        </Field>
        <Field label="Access key ID">
          <Input name="id" required autoComplete="off" />
        </Field>
        <Field label="Secret access key">
          <Input name="secret" type="password" required autoComplete="off" />
        </Field>
        {needs_recovery_key && (
          <Field label="Recovery key" hint="The cluster's existing key. It is not stored.">
            <Input name="key" type="password" required autoComplete="off" />
          </Field>
        )}
      </>
    ),
    request: (form) => {
      const text = (name: string) => formText(form, name).trim();
      const credentials = { access_key_id: text("id"), secret_access_key: text("secret") };
      return { method: "PUT", path: PATH, body: { to: text("to"), credentials, recovery_key: text("key") || undefined }, secret: true, cli: optimus("backup", "setup", text("to")) };
    },
    result: ({ recovery_key, warnings }) => (
      <>
        <p>The bucket works, and the first backups have started.</p>
        {recovery_key && (
          <>
            <p>Store this recovery key and the bucket's credentials outside the cluster. The key will not be shown again.</p>
            <CodeBlock label="recovery key">{recovery_key}</CodeBlock>
          </>
        )}
        <Warnings warnings={warnings} />
      </>
    ),
  };
}

function Status({ bucket }: Pick<BucketOverview, "bucket">) {
  if (!bucket) return "Back up everything to a bucket, so that one command restores the cluster on a new host.";
  if (bucket.phase === "superseded") return "Another cluster has taken over the bucket, so this one makes no backups.";
  if (bucket.phase !== "active") return "This cluster is a restore that has not taken over the bucket, so no application starts.";
  if (bucket.error) return `The cluster's state cannot be uploaded: ${bucket.error}`;
  if (!bucket.saved_at) return "The cluster's state is being uploaded.";
  return (
    <>
      The cluster's state was uploaded <Time at={bucket.saved_at} />.
    </>
  );
}

export function BucketBanner() {
  const overview = useGet<BucketOverview>(useMay(["cluster:admin"]) ? PATH : undefined, {}, POLL_MS).data;
  if (!overview) return null;
  const { bucket } = overview;
  const hasProblem = bucket && (bucket.phase !== "active" || bucket.error);
  return (
    <Banner tone={hasProblem ? "warn" : "idle"} title={bucket ? `Cluster bucket: ${bucket.to.split("?")[0]}` : "No cluster bucket"} actions={<ActionButton action={setupAction(overview)} />}>
      <Status bucket={bucket} />
    </Banner>
  );
}
