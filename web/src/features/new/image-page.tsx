import { useState } from "react";
import { post } from "../../api/client";
import type { DeployAnswer, Plan, ReadFile } from "../../api/types";
import { useScope } from "../../app/scope";
import { parseEnvFile } from "../../lib/env-file";
import { Disclosure, Field, formText, Input, optionalText, Select, Textarea } from "../../ui/form";
import { RequirePermission } from "../../ui/permitted";
import { ScopeInput } from "../environments/name-input";
import { Warnings } from "../configure/preview";
import { READ_PATH } from "../deploy/project-editor";
import { type Access, imageFile, imageName } from "./image-file";
import { NAME_INPUT, type Send, SourceForm } from "./source-form";
import { progressLink } from "./sources";

const GRID = "grid grid-cols-1 gap-3 sm:grid-cols-3";

function entriesOf(form: FormData, field: string) {
  const { entries, errors } = parseEnvFile(formText(form, field));
  if (errors.length > 0) throw new Error(`Cannot read the ${field}. ${errors.join(" ")}`);
  return entries;
}

async function deployImage(form: FormData, send: Send) {
  const [image = "", name = "", project = "", environment = "", health, memory, directory, authSecret] = ["image", "name", "project", "environment", "health", "memory", "directory", "auth_secret"].map((field) => optionalText(form, field));
  const secrets = entriesOf(form, "secrets");
  const access = formText(form, "access") as Access;
  const source = imageFile({ image, name, access, port: Number(form.get("port")), health, memory, directory, authSecret, variables: entriesOf(form, "variables"), secrets: secrets.map((secret) => secret.name) });
  const { request } = await post<ReadFile>(READ_PATH, { source, project, environment });
  const plan = await post<Plan>("/v1/plan", request);
  if (plan.workloads.some(({ action }) => action !== "create")) throw new Error(`${project}/${environment}/${name} already exists. Choose another name, or change that service on its own page.`);

  // A secret without a value refers to a stored one.
  const provided = Object.fromEntries(secrets.filter(({ value }) => value !== "").map((secret) => [secret.name, secret.value]));
  // The server refuses the deploy if a workload of this name has been created since the plan.
  const { deployments } = await send<DeployAnswer>({ path: "/v1/deploy", body: { ...request, secrets: provided, if_revision: plan.index } });
  return progressLink(deployments);
}

function EnvFileField({ name, label, hint }: { name: string; label: string; hint: string }) {
  const [warnings, setWarnings] = useState<string[]>([]);
  return (
    <>
      <Field label={label} hint={hint}>
        <Textarea name={name} rows={3} className="font-mono" onChange={(event) => setWarnings(parseEnvFile(event.target.value).warnings)} />
      </Field>
      <Warnings warnings={warnings} />
    </>
  );
}

export function ImagePage() {
  const scope = useScope();
  const [image, setImage] = useState("");
  const [name = imageName(image), setName] = useState<string>();
  const [project = name, setProject] = useState(scope.project);
  const [environment, setEnvironment] = useState(scope.environment ?? "prod");
  const [access, setAccess] = useState<Access>("web");
  return (
    <SourceForm title="Image" description="The service will run on a node that has Docker or Podman." submitLabel="Deploy image" submit={deployImage}>
      <Field label="Image">
        <Input name="image" required value={image} onChange={(event) => setImage(event.target.value)} placeholder="nginx:1.28-alpine" className="font-mono" />
      </Field>
      <div className={GRID}>
        <Field label="Service name">
          <Input name="name" {...NAME_INPUT} value={name} onChange={(event) => setName(event.target.value)} />
        </Field>
        <Field label="Project">
          <ScopeInput name="project" {...NAME_INPUT} value={project} onChange={(event) => setProject(event.target.value)} />
        </Field>
        <Field label="Environment">
          <ScopeInput within={project} name="environment" {...NAME_INPUT} value={environment} onChange={(event) => setEnvironment(event.target.value)} />
        </Field>
        <Field label="Access" hint={access === "private" && "For services in the same environment."}>
          <Select name="access" value={access} onChange={(event) => setAccess(event.target.value as Access)}>
            <option value="web">Public, over HTTP</option>
            <option value="private">Private</option>
            <option value="none">No port</option>
          </Select>
        </Field>
        {access !== "none" && (
          <Field label="Container port" hint="The port that the image listens on.">
            <Input name="port" type="number" required min={1} max={65535} defaultValue={80} />
          </Field>
        )}
        {access === "web" && (
          <Field label="Health check path" hint="Leave empty to check only the port.">
            <Input name="health" defaultValue="/" pattern="/.*" title="A path that starts with /" />
          </Field>
        )}
      </div>
      {project && <RequirePermission needs={["deploy", { project, environment }]} />}
      <Disclosure summary="Variables and secrets">
        <EnvFileField name="variables" label="Variables" hint="One NAME=value on each line, as in a .env file, or a JSON object." />
        <EnvFileField name="secrets" label="Secrets" hint="The same format. Values are stored encrypted. Write NAME= to use an existing secret." />
      </Disclosure>
      <Disclosure summary="Memory, volume and registry login">
        <div className={GRID}>
          <Field label="Memory" hint="Request..limit, or one size for both.">
            <Input name="memory" defaultValue="128M..512M" />
          </Field>
          <Field label="Volume path" hint="Needed only for data outside the image's own volumes.">
            <Input name="directory" placeholder="/data" />
          </Field>
          <Field label="Registry secret" hint="The name of a secret that holds USER:PASSWORD.">
            <Input name="auth_secret" />
          </Field>
        </div>
      </Disclosure>
    </SourceForm>
  );
}
