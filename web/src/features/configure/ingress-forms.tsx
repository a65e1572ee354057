import { Checkbox, Field, Input, Textarea } from "../../ui/form";
import { TextFileField } from "../../ui/text-file-field";
import { ChangePreview, type FormProps } from "./form";
import { formatHeaders, ingressChange, parseHeaders, parseList } from "./ingress";
import { domainRoute } from "./settings";
import { useDraft } from "./use-settings";

export function AccessForm({ edit }: FormProps) {
  const { ingress = {} } = edit.base.values;
  const { draft, update, bind } = useDraft({ login: ingress.auth === "login", secret: ingress.basic_auth ?? "", exempt: ingress.auth_exempt?.join(", ") ?? "" });
  const wanted = { auth: draft.login ? "login" : undefined, basic_auth: draft.secret.trim() || undefined, auth_exempt: parseList(draft.exempt) };
  return (
    <>
      <Checkbox label="Require login" hint={`Admits the Optimus users who can view ${edit.workload.environment}.`} checked={draft.login} onChange={(event) => update({ login: event.target.checked })} />
      <Field label="Basic authentication secret" hint="The name of a stored secret with user:password lines, for scripts and guests.">
        <Input {...bind("secret")} className="font-mono" />
      </Field>
      <Field label="Exempt paths" hint="Path prefixes that need no authentication, separated by commas.">
        <Input placeholder="/webhooks" {...bind("exempt")} className="font-mono" />
      </Field>
      <ChangePreview edit={edit} change={ingressChange(ingress, wanted)} />
    </>
  );
}

export function RedirectsForm({ edit }: FormProps) {
  const { ingress = {}, domain } = edit.base.values;
  const target = domain?.find((route) => !route.startsWith("*"));
  const { draft, bind } = useDraft({ hosts: ingress.redirect_from?.join("\n") ?? "" });
  return (
    <>
      <Field label="Redirected hosts" hint={target ? `One host per line. Each will redirect permanently to ${target}, and gets a certificate.` : "Add a domain to redirect to first."}>
        <Textarea placeholder="www.example.com" {...bind("hosts")} className="font-mono" />
      </Field>
      <ChangePreview edit={edit} change={ingressChange(ingress, { redirect_from: parseList(draft.hosts)?.map(domainRoute) })} />
    </>
  );
}

export function ResponsesForm({ edit }: FormProps) {
  const { ingress = {} } = edit.base.values;
  const { draft, update, bind } = useDraft({ headers: formatHeaders(ingress.headers), compress: !!ingress.compress });
  const { headers, error } = parseHeaders(draft.headers);
  return (
    <>
      <Field label="Response headers" hint="One Name: value per line. An empty value removes the application's header." error={error}>
        <Textarea placeholder="Strict-Transport-Security: max-age=31536000" {...bind("headers")} className="font-mono" />
      </Field>
      <Checkbox label="Compress responses" hint="Uses gzip for text. Streams are not delayed." checked={draft.compress} onChange={(event) => update({ compress: event.target.checked })} />
      <ChangePreview edit={edit} change={error ? undefined : ingressChange(ingress, { headers, compress: draft.compress || undefined })} />
    </>
  );
}

const htmlPage = (html: string) => (html.trim() ? { html } : undefined);

export function PagesForm({ edit }: FormProps) {
  const { ingress = {} } = edit.base.values;
  const { draft, update } = useDraft({ error: ingress.error_page?.html ?? "", maintenance: ingress.maintenance_page?.html ?? "" });
  return (
    <>
      <p>Each page is HTML of at most 64 KiB. Embed its styles and images, because the service will not be there to serve them.</p>
      <TextFileField label="Error page" hint="Shown when no replica answers." value={draft.error} onChange={(error) => update({ error })} />
      <TextFileField label="Maintenance page" hint="Shown in maintenance mode." value={draft.maintenance} onChange={(maintenance) => update({ maintenance })} />
      <ChangePreview edit={edit} change={ingressChange(ingress, { error_page: htmlPage(draft.error), maintenance_page: htmlPage(draft.maintenance) })} />
    </>
  );
}
