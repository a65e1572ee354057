import type { ComponentType } from "react";
import type { Environment, Key, MaintenanceStatus } from "../../api/types";
import { absolute } from "../../lib/format";
import { Card } from "../../ui/card";
import { useGet } from "../../ui/query";
import { maintenanceAction, maintenancePath } from "../domains/maintenance-action";
import { environmentPath } from "../environments/actions";
import { type FormProps, settingsAction } from "./form";
import { AccessForm, PagesForm, RedirectsForm, ResponsesForm } from "./ingress-forms";
import { Row } from "./row";
import { type IngressValues, overridesOf, type Settings } from "./settings";

export function ingressActions(workload: Key) {
  const form = (label: string, Form: ComponentType<FormProps>) => settingsAction(workload, { label, icon: "edit" }, (edit) => <Form edit={edit} />);
  return { access: form("Edit access", AccessForm), redirects: form("Edit redirects", RedirectsForm), responses: form("Edit responses", ResponsesForm), pages: form("Edit pages", PagesForm) };
}

const asCode = (text: string) => `\`${text}\``;

function describeAccess({ auth, basic_auth, auth_exempt }: IngressValues, isRequired: boolean): string[] {
  if (isRequired) return ["Login is required for this environment"];
  const methods = [...(auth === "login" ? ["Login required"] : []), ...(basic_auth ? [`Basic authentication from ${asCode(basic_auth)}`] : [])];
  if (methods.length === 0) return ["No authentication"];
  return auth_exempt ? [...methods, `Exempt: ${auth_exempt.map(asCode).join(", ")}`] : methods;
}

const describeMaintenance = ({ since, by }: MaintenanceStatus) => (since ? `On since ${absolute(since)}${by ? `, started by ${by}` : ""}` : "Off");

export function IngressCard({ workload, settings }: { workload: Key; settings: Settings }) {
  const { ingress = {} } = settings.values;
  const maintenance = useGet<MaintenanceStatus>(maintenancePath(workload)).data;
  const environment = useGet<Environment>(environmentPath(workload.project, workload.environment)).data;
  const actions = ingressActions(workload);
  const of = (...keys: string[]) => overridesOf(settings, ...keys.map((key) => `ingress.${key}`));
  const headers = Object.entries(ingress.headers ?? {}).map(([name, value]) => (value ? asCode(`${name}: ${value}`) : `${asCode(name)} is removed`));
  const isRequired = !!environment?.rules.require_login;
  const isBypassed = (isRequired || ingress.auth === "login" || !!ingress.basic_auth) && Object.keys(settings.values.publish ?? {}).length > 0;
  const access = [...describeAccess(ingress, isRequired), ...(isBypassed ? ["A published port bypasses authentication"] : [])];
  const pages = [`Error page: ${ingress.error_page ? "custom" : "default"}`, `Maintenance page: ${ingress.maintenance_page ? "custom" : "default"}`];
  return (
    <Card flush title="Ingress">
      <ul className="divide-y divide-line">
        <Row title="Access" lines={access} overrides={of("auth", "basic_auth", "auth_exempt")} action={actions.access} />
        <Row title="Redirects" lines={ingress.redirect_from?.map((host) => `From ${asCode(host)}`) ?? ["None"]} overrides={of("redirect_from")} action={actions.redirects} />
        <Row title="Responses" lines={[`Compression: ${ingress.compress ? "gzip" : "off"}`, ...headers]} overrides={of("headers", "compress")} action={actions.responses} />
        <Row title="Pages" lines={pages} overrides={of("error_page", "maintenance_page")} action={actions.pages} />
        {maintenance && <Row title="Maintenance" lines={[describeMaintenance(maintenance)]} overrides={[]} action={maintenanceAction(workload, !maintenance.enabled)} />}
      </ul>
    </Card>
  );
}
