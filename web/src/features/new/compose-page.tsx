/** Deploys a Compose file or a template: converts it on the server, asks for its variables and shows what will differ. */
import { keepPreviousData, useMutation, useQuery } from "@tanstack/react-query";
import { useSearch } from "@tanstack/react-router";
import { useMemo, useState } from "react";
import { post } from "../../api/client";
import { useDenied, useMay } from "../../api/me";
import type { DeployAnswer, Plan, ReadCompose, ReadFile } from "../../api/types";
import { projectOf } from "../../lib/folder";
import { count } from "../../lib/format";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { CodeBlock, Message } from "../../ui/code";
import { Checkbox, Disclosure, Field, Input, PATTERNS, Textarea } from "../../ui/form";
import { FileInput } from "../../ui/text-file-field";
import { useDebounced } from "../../ui/use-debounced";
import { AllLosses } from "../deployments/report";
import { ScopeInput } from "../environments/name-input";
import { COMPOSE_FILE, type Files, readFiles, withFiles } from "./compose-files";
import { NAME_INPUT, type Send, SourceForm } from "./source-form";
import { progressLink } from "./sources";

const READ_PATH = "/v1/compose-files:read";
const GRID = "grid grid-cols-1 gap-3 sm:grid-cols-2";
const isName = (text: string) => new RegExp(`^${PATTERNS.name}$`).test(text);

/** Returns the secrets to send with the deploy: the new ones, and those that the user chose to replace. */
function secretValues({ secrets = [] }: ReadFile, replaced: FormDataEntryValue[] = []) {
  return Object.fromEntries(secrets.filter(({ name, exists }) => !exists || replaced.includes(name)).map(({ name, value }) => [name, value]));
}

async function deploy(converted: ReadFile, plan: Plan, form: FormData, send: Send) {
  const { project, environment } = converted.request;
  const body = { ...converted.request, secrets: secretValues(converted, form.getAll("replace_secret")), if_revision: plan.index };
  const { deployments } = await send<DeployAnswer>({ path: "/v1/deploy", body });
  return deployments.length > 0 ? progressLink(deployments) : ({ to: "/services", search: { project, environment } } as const);
}

export function ComposePage() {
  const search = useSearch({ from: "/shell/new/compose" });
  return <ComposeForm key={search.template} {...search} />;
}

function ComposeForm({ template, ...scope }: { template?: string; project?: string; environment?: string }) {
  const [files, setFiles] = useState<Files>({});
  const [project, setProject] = useState(template ? projectOf(template.split("/")[1] ?? "") : (scope.project ?? ""));
  const [environment, setEnvironment] = useState(scope.environment ?? "prod");
  const [answers, setAnswers] = useState<Record<string, string>>({});
  const wanted = useMemo(() => {
    const variables = Object.fromEntries(Object.entries(answers).filter(([, value]) => value !== ""));
    return JSON.stringify({ project, environment, variables, template, files });
  }, [project, environment, answers, template, files]);
  const body = useDebounced(wanted);
  const hasInput = isName(project) && isName(environment) && (!!template || !!files[COMPOSE_FILE]?.trim());
  const denied = useDenied(["deploy", { project, environment }]);
  const enabled = useMay(["deploy", { project, environment }]) && hasInput && body === wanted;
  // Passwords are part of these queries, so they leave the cache with the page.
  const options = { placeholderData: keepPreviousData, gcTime: 0 };
  const read = useQuery({ queryKey: [READ_PATH, body], queryFn: ({ signal }) => post<ReadCompose>(READ_PATH, JSON.parse(body), signal), enabled, ...options });
  // After an error the fields stay, because an answer may be its cause.
  const [variables, setVariables] = useState<ReadCompose["variables"]>([]);
  if (read.data && read.data.variables !== variables) setVariables(read.data.variables);
  const converted = hasInput ? (read.data?.project ?? undefined) : undefined;
  const notes = read.data?.notes ?? [];
  const request = converted?.request;
  const secrets = converted ? secretValues(converted) : {};
  // The key has only the secrets' names, because each conversion generates other passwords.
  const plan = useQuery({ queryKey: ["/v1/plan", request, Object.keys(secrets)], queryFn: ({ signal }) => post<Plan>("/v1/plan", { ...request, secrets }, signal), enabled: !!request, ...options });
  const error = hasInput && (read.error ?? (converted && plan.error));
  const isCurrent = body === wanted && !read.isPlaceholderData && !plan.isPlaceholderData && !!plan.data;
  const disabledReason = (!hasInput && (template ? "Enter a project" : "Enter a Compose file and a project")) || denied || (!!error && "The stack has errors") || (!!read.data && !converted && "Enter the required variables") || (!isCurrent && "The plan is loading");

  return (
    <SourceForm
      title={template ? `Install ${template}` : "Compose file"}
      description={template ? "The template's passwords and domains are generated when you deploy." : "Templates in Coolify's and Dokploy's formats work too."}
      submitLabel="Deploy stack"
      disabledReason={disabledReason}
      submit={async (form, send) => converted && plan.data && deploy(converted, plan.data, form, send)}
    >
      {!template && <FileFields files={files} onChange={setFiles} />}
      <div className={GRID}>
        <Field label="Project">
          <ScopeInput {...NAME_INPUT} value={project} onChange={(event) => setProject(event.target.value)} />
        </Field>
        <Field label="Environment">
          <ScopeInput within={project} {...NAME_INPUT} value={environment} onChange={(event) => setEnvironment(event.target.value)} />
        </Field>
      </div>
      {hasInput && <VariableFields variables={variables} answers={answers} onChange={setAnswers} />}
      {hasInput && denied && <Banner tone="warn" title="You cannot deploy to this environment">{denied}.</Banner>}
      {error && <ErrorBanner error={error} />}
      {converted && <Notes notes={notes} />}
      {converted && plan.data && <Summary converted={converted} plan={plan.data} />}
    </SourceForm>
  );
}

function FileFields({ files, onChange }: { files: Files; onChange: (files: Files) => void }) {
  const { mutate, error } = useMutation({ mutationFn: async (picked: File[]) => withFiles(files, await readFiles(picked)), onSuccess: onChange, networkMode: "always" });
  const text = (name: string) => ({ value: files[name] ?? "", className: "font-mono text-xs", onChange: ({ target }: { target: HTMLTextAreaElement }) => onChange({ ...files, [name]: target.value }) });
  const companions = Object.keys(files).filter((name) => name !== COMPOSE_FILE);
  return (
    <>
      <Field label="Compose file" hint="Paste the file, or choose it together with its companions, such as .env or template.toml.">
        <Textarea rows={12} wrap="off" placeholder={"services:\n  web:\n    image: nginx"} {...text(COMPOSE_FILE)} />
      </Field>
      <div className="flex flex-wrap items-center gap-2">
        <FileInput
          multiple
          aria-label="Choose files"
          onChange={({ target }) => {
            mutate([...(target.files ?? [])]);
            target.value = "";
          }}
        />
        {[".env", "template.toml"]
          .filter((name) => !(name in files))
          .map((name) => (
            <Button key={name} size="sm" icon="plus" onClick={() => onChange({ ...files, [name]: "" })}>
              Add {name}
            </Button>
          ))}
      </div>
      {error && <ErrorBanner error={error} />}
      {companions.map((name) => (
        <div key={name} className="space-y-1">
          <Field label={name}>
            <Textarea wrap="off" {...text(name)} />
          </Field>
          <Button size="sm" variant="ghost" icon="trash" onClick={() => onChange(Object.fromEntries(Object.entries(files).filter(([other]) => other !== name)))}>
            Remove {name}
          </Button>
        </div>
      ))}
    </>
  );
}

function VariableFields({ variables, answers, onChange }: { variables: ReadCompose["variables"]; answers: Record<string, string>; onChange: (answers: Record<string, string>) => void }) {
  const fields = (selected: typeof variables) => (
    <div className={`${GRID} wrap-anywhere`}>
      {selected.map(({ name, required, secret, message, default: fallback }) => (
        <Field key={name} label={name} hint={[required ? "Required." : "Optional.", message, secret && "Stored as a secret."].filter(Boolean).join(" ")}>
          <Input type={secret ? "password" : "text"} autoComplete={secret ? "new-password" : "off"} required={required} placeholder={fallback ?? undefined} value={answers[name] ?? ""} onChange={(event) => onChange({ ...answers, [name]: event.target.value })} />
        </Field>
      ))}
    </div>
  );
  const hasDefault = ({ required, default: fallback }: (typeof variables)[number]) => !required && fallback != null;
  const [missing, defaulted] = [variables.filter((variable) => !hasDefault(variable)), variables.filter(hasDefault)];
  return (
    <>
      {missing.length > 0 && (
        <section className="space-y-2">
          <h2 className="font-semibold">Variables</h2>
          {fields(missing.toSorted((a, b) => Number(b.required) - Number(a.required)))}
        </section>
      )}
      {defaulted.length > 0 && <Disclosure summary={`${count(defaulted.length, "variable", "variables")} with a default`}>{fields(defaulted)}</Disclosure>}
    </>
  );
}

function Notes({ notes }: { notes: ReadCompose["notes"] }) {
  const list = (severity: string) => {
    // Notes with the same text are merged, as in the CLI.
    const matching = notes.filter((note) => note.severity === severity);
    const items = [...new Set(matching.map(({ message }) => message))].map((message) => (
      <li key={message}>
        <b className="font-medium">{matching.flatMap((note) => (note.message === message ? note.location : [])).join(", ")}</b>: <Message>{message}</Message>
      </li>
    ));
    return items.length > 0 && <ul className="space-y-1 text-sm wrap-anywhere">{items}</ul>;
  };
  const [breaks, differs, details] = ["breaks", "differs", "detail"].map(list);
  return (
    <>
      {breaks && (
        <Banner tone="bad" title="Likely to break the application">
          {breaks}
        </Banner>
      )}
      {differs && (
        <Banner tone="warn" title="Differences from Docker Compose">
          {differs}
        </Banner>
      )}
      {details && <Disclosure summary="Minor differences">{details}</Disclosure>}
    </>
  );
}

function Summary({ converted: { request, secrets = [], source }, plan }: { converted: ReadFile; plan: Plan }) {
  const names = (selected: Plan["workloads"]) => selected.map(({ workload }) => workload).join(", ");
  const replaced = plan.workloads.filter(({ action }) => !["create", "unchanged"].includes(action));
  const added = secrets.filter(({ exists }) => !exists).map(({ name }) => name);
  // A wait for a dependency is not a cause.
  const isObstacle = (reason: string) => !reason.includes(" to be ready");
  const obstacles = plan.workloads.flatMap(({ unplaced = [], unmet_need: need }) => (need ? `${need.message}; ${need.hint}` : (unplaced.find(isObstacle) ?? [])));
  return (
    <>
      {obstacles.length > 0 && (
        <Banner tone="bad" title={`${count(obstacles.length, "workload", "workloads")} will not be able to start`}>
          <Message>{obstacles[0]}</Message>
        </Banner>
      )}
      <AllLosses reports={plan.reports} />
      <p role="status" className="wrap-anywhere">
        This will deploy <b>{names(plan.workloads)}</b> to {request.project}/{request.environment}.{added.length > 0 && ` These passwords will be stored as secrets: ${added.join(", ")}.`}
      </p>
      {secrets
        .filter(({ exists }) => exists)
        .map(({ name }) => (
          <Checkbox key={name} name="replace_secret" value={name} label={`Replace the existing secret ${name}`} hint="Otherwise the stored value is used. Existing data may need it." />
        ))}
      {replaced.length > 0 && <Checkbox required label={`Replace the existing ${names(replaced)}`} hint="To deploy alongside instead, change the project or the environment." />}
      <Disclosure summary="Generated project file">
        <CodeBlock>{source ?? ""}</CodeBlock>
      </Disclosure>
    </>
  );
}
