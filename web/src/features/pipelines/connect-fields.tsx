/** The fields of the connect form. */
import { type ReactNode, useState } from "react";
import type { GitHost, Repository } from "../../api/types";
import { shortBytes } from "../../lib/format";
import { Checkbox, Disclosure, Field, Input, PATTERNS, Select, Textarea } from "../../ui/form";
import { RequirePermission } from "../../ui/permitted";
import { useRoles } from "../access/roles";
import { formatRefRules, repositoryName } from "./connect-request";
import { API_HOSTS } from "./git-hosts";
import { BranchField, type Picked, RepositoryPicker } from "./repository-picker";

export const HOSTS: Record<Repository["host"], string> = { ...API_HOSTS, git: "Other git server" };

const PREVIEW_OPTIONS = {
  inherit: { label: "Give previews the databases and settings of the default environment", hint: "Databases start empty. Secrets are not copied." },
  comment: { label: "Comment on pull requests with the preview's URLs" },
  scale_to_zero: { label: "Stop idle previews until their next request" },
};

const DEFAULT_ROLE = "developer";
const GRID = "grid grid-cols-1 gap-3 sm:grid-cols-2";

interface FieldsProps {
  /** The connection that is being edited. */
  repository?: Repository;
}

/** Opens when one of its fields is invalid, because the browser cannot report an error on a hidden field. */
function Section({ summary, children }: { summary: string; children: ReactNode }) {
  return (
    <Disclosure summary={summary} onInvalid={({ currentTarget }) => currentTarget.setAttribute("open", "")}>
      {children}
    </Disclosure>
  );
}

/** `children` are shown before the advanced fields. The repositories of `hosts` are offered in a list. */
export function ConnectFields({ project, repository, hosts = [], children }: FieldsProps & { project?: string; hosts?: GitHost[]; children?: ReactNode }) {
  const [url, setUrl] = useState(repository?.url ?? "");
  const [name = repositoryName(url), setName] = useState(project);
  const [lastPicked, setPicked] = useState<Picked>();
  const picked = lastPicked?.url === url ? lastPicked : undefined;
  const pick = (next?: Picked) => {
    setPicked(next);
    setUrl(next?.url ?? "");
  };
  const isSsh = /^(ssh:\/\/|[^/:]+@[^/:]+:)/.test(url.trim());
  const keepsToken = repository?.has_token && url.trim() === repository.url;
  return (
    <>
      {hosts.length > 0 && <RepositoryPicker hosts={hosts} picked={picked} onPick={pick} />}
      <Field label="Repository URL" hint={isSsh ? "The cluster will fetch with a generated deploy key." : "The HTTPS or SSH clone URL."}>
        <Input name="url" required value={url} onChange={(event) => setUrl(event.target.value)} placeholder="https://github.com/acme/shop" />
      </Field>
      <div className={GRID}>
        <Field label="Project">
          <Input name="project" required readOnly={!!repository} value={name} onChange={(event) => setName(event.target.value)} pattern={PATTERNS.name} />
        </Field>
        <Field label="Git host">
          <Select name="host" defaultValue={repository?.host ?? ""}>
            {!repository && <option value="">Detect automatically</option>}
            {Object.entries(HOSTS).map(([value, label]) => (
              <option key={value} value={value}>
                {label}
              </option>
            ))}
          </Select>
        </Field>
      </div>
      {name && <RequirePermission needs={["deploy", { project: name }]} />}
      {!picked && (
        <Field label="Access token (optional)" hint={keepsToken ? "Leave empty to keep the stored token." : "Used to fetch a private repository, register the webhook and send commit statuses."}>
          <Input name="token" type="password" autoComplete="new-password" />
        </Field>
      )}
      <div className={GRID}>
        {picked ? (
          <BranchField key={picked.url} picked={picked} />
        ) : (
          <Field label="Default branch (optional)">
            <Input name="default_branch" defaultValue={repository?.default_branch} placeholder="From the repository" />
          </Field>
        )}
        <Field label="Default environment" hint="A push deploys here if the project file declares no stages.">
          <Input name="environment" required defaultValue={repository?.environment ?? "prod"} pattern={PATTERNS.name} />
        </Field>
      </div>
      {children}
      <PreviewFields repository={repository} isSuggested={!!picked} />
      <PermissionFields repository={repository} />
      <Section summary="Directory, polling and host settings">
        <div className={GRID}>
          <Field label="Directory (optional)" hint="The project's directory in a monorepo.">
            <Input name="directory" defaultValue={repository?.directory ?? ""} />
          </Field>
          <Field label="Poll interval (optional)" hint="For a cluster that the git host cannot reach.">
            <Input name="poll_interval" defaultValue={repository?.poll_interval ?? ""} pattern={PATTERNS.duration} placeholder="1m" />
          </Field>
          <Field label="Cluster URL (optional)" hint="The git host sends webhooks here. Defaults to the API domain.">
            <Input name="webhook_url" type="url" defaultValue={repository?.cluster_url ?? ""} />
          </Field>
          <Field label="Host API URL (optional)" hint="By default, it is derived from the repository URL.">
            <Input name="api_url" type="url" defaultValue={repository?.api_url ?? ""} />
          </Field>
        </div>
        {isSsh && (
          <Field label="SSH host keys (optional)" hint="In known_hosts format. By default, the key seen on first use is trusted.">
            <Textarea name="known_hosts" rows={2} className="font-mono text-xs" />
          </Field>
        )}
      </Section>
    </>
  );
}

function PreviewFields({ repository, isSuggested }: FieldsProps & { isSuggested: boolean }) {
  const { enabled: wasEnabled, expiry = "7d", max = 10, quota = { copies: 10 } }: Partial<Repository["previews"]> = repository?.previews ?? {};
  const [enabled = isSuggested, setEnabled] = useState(wasEnabled);
  return (
    <>
      <Checkbox name="previews" checked={enabled} onChange={(event) => setEnabled(event.target.checked)} label="Deploy pull requests to preview environments" hint="Pull requests from forks need approval and receive no secrets." />
      {enabled && <Checkbox name="preview_login" defaultChecked={repository?.previews.require_login ?? true} label="Require login for previews" hint="Only users who may view a preview can open it. A pull request cannot turn this off." />}
      {enabled && Object.entries(PREVIEW_OPTIONS).map(([name, text]) => <Checkbox key={name} name={name} defaultChecked={!wasEnabled || !!repository?.previews[name as keyof typeof PREVIEW_OPTIONS]} {...text} />)}
      {enabled && (
        <div className="grid grid-cols-2 items-end gap-3 sm:grid-cols-3">
          <Field label="Expiry after last run">
            <Input name="expiry" required defaultValue={expiry} pattern={PATTERNS.duration} />
          </Field>
          <Field label="Maximum previews">
            <Input name="max" type="number" required min={1} defaultValue={max} />
          </Field>
          <Field label="Replicas per preview">
            <Input name="replicas" type="number" min={0} defaultValue={quota.copies ?? ""} placeholder="Unlimited" />
          </Field>
          <Field label="Cores per preview">
            <Input name="cpu" type="number" min={0} step="any" defaultValue={quota.cpu ?? ""} placeholder="Unlimited" />
          </Field>
          <Field label="Memory per preview">
            <Input name="memory" defaultValue={quota.memory == null ? "" : shortBytes(quota.memory)} pattern="[0-9]+(\.[0-9]+)?[KMGT]?" title="A size such as 512M or 2G" placeholder="Unlimited" />
          </Field>
        </div>
      )}
    </>
  );
}

function PermissionFields({ repository }: FieldsProps) {
  const current = repository?.role ?? DEFAULT_ROLE;
  const roles = new Set([current, ...(useRoles().data?.items ?? []).map(({ name }) => name)]);
  return (
    <Section summary="Permissions">
      <div className={GRID}>
        <Field label="Pipeline role" hint="You must hold the role's permissions in the project. A pipeline can never approve.">
          <Select name="role" defaultValue={current}>
            {[...roles].map((name) => (
              <option key={name}>{name}</option>
            ))}
          </Select>
        </Field>
        <Field label="Allowed environments (optional)" hint="Separate names with commas.">
          <Input name="environments" defaultValue={repository?.environments?.join(", ")} placeholder="All environments" />
        </Field>
        <Field label="Allowed refs (optional)" hint="For example: prod=main,tag:v* staging=release/*">
          <Input name="allowed_refs" defaultValue={formatRefRules(repository?.allowed_refs)} placeholder="All refs that match the triggers" />
        </Field>
        <Field label="Untrusted authors (optional)" hint="Their pull requests are treated like forks, as Dependabot's are.">
          <Input name="untrusted_authors" defaultValue={repository?.untrusted_authors?.join(", ")} />
        </Field>
      </div>
    </Section>
  );
}
