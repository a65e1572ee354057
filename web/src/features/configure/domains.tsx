import { Link } from "@tanstack/react-router";
import { useState } from "react";
import type { DnsCheck, Domain, Key } from "../../api/types";
import type { Scope } from "../../app/scope";
import { ActionButton, ActionMenu } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { Disclosure, Field, Input } from "../../ui/form";
import { useGet } from "../../ui/query";
import { useDebounced } from "../../ui/use-debounced";
import { DnsRecords } from "../domains/dns-records";
import { CertificateBadge } from "../domains/parts";
import { domainPath } from "../domains/renew-action";
import { environmentPath } from "../environments/actions";
import { ChangePreview, confirmAction, type FormProps, settingsAction } from "./form";
import { OverrideNote } from "./overrides";
import { domainRoute, overridesOf, type Settings } from "./settings";

function DnsStatus({ workload: { project, environment }, route }: { workload: Key; route: string }) {
  const [host = ""] = useDebounced(route).split("/");
  const check = useGet<DnsCheck>(/^([a-z0-9]([a-z0-9-]*[a-z0-9])?\.)+[a-z]{2,}$/.test(host) ? `${environmentPath(project, environment)}/dns-check` : undefined, { host }).data;
  if (!check || check.status === "unknown") return null;
  if (check.status === "matches") return <Banner tone="good" title={`${host} points to this cluster`} />;
  return (
    <Banner tone="warn" title={check.status === "missing" ? `${host} has no DNS record` : `${host} points to ${check.addresses.join(", ")}`}>
      You can add the domain now, but it will work only when its requests reach this cluster.
    </Banner>
  );
}

function DomainForm({ edit }: FormProps) {
  const [text, setText] = useState("");
  const route = domainRoute(text);
  const exists = edit.base.values.domain?.includes(route);
  return (
    <>
      <Field label="Domain" hint="A host name, with an optional path prefix such as example.com/api." error={exists && `${edit.workload.workload} already has this domain.`}>
        <Input required inputMode="url" placeholder="shop.example.com" value={text} onChange={(event) => setText(event.target.value)} />
      </Field>
      <DnsStatus workload={edit.workload} route={route} />
      <ChangePreview edit={edit} change={route && !exists ? { add: { domain: [route] } } : undefined} />
    </>
  );
}

export const addDomainAction = (target: Key | Scope) => settingsAction(target, { label: "Add domain", icon: "plus" }, (edit) => <DomainForm edit={edit} />);

const removeDomainAction = (workload: Key, route: string) =>
  confirmAction(workload, { label: "Remove domain", icon: "trash", danger: true }, `Requests for ${route} will no longer reach ${workload.workload}.`, { remove: { domain: [route] } });

function CertificateLink({ route }: { route: string }) {
  const [host = ""] = route.split("/");
  const domain = useGet<Domain>(domainPath(host)).data;
  if (!domain) return null;
  return (
    <Link to="/domains" search={{ host }} title="View certificate" className="flex min-h-6 items-center gap-1.5 rounded-full text-xs text-soft">
      Certificate <CertificateBadge domain={domain} />
    </Link>
  );
}

export function DomainsCard({ workload, settings }: { workload: Key; settings: Settings }) {
  const routes = settings.values.domain ?? [];
  const records = !!settings.dns_records?.length && (
    <Disclosure summary="DNS records" className="w-full text-text">
      <DnsRecords records={settings.dns_records} />
    </Disclosure>
  );
  return (
    <Card flush title="Domains" actions={<ActionButton action={addDomainAction(workload)} />} footer={records}>
      {routes.length === 0 && <EmptyState title="No custom domains">Add a domain to serve {workload.workload} under your own name.</EmptyState>}
      <ul className="divide-y divide-line">
        {routes.map((route) => (
          <li key={route} className="flex items-center gap-3 px-4 py-2.5">
            <div className="flex min-w-0 flex-1 flex-wrap items-center gap-x-4 gap-y-1">
              <span className="mr-auto font-medium wrap-anywhere">{route}</span>
              <CertificateLink route={route} />
              <OverrideNote overrides={overridesOf(settings, `domain.${route}`)} />
            </div>
            <ActionMenu label={`Actions for ${route}`} actions={[removeDomainAction(workload, route)]} button={{ variant: "ghost", size: "sm" }} />
          </li>
        ))}
      </ul>
    </Card>
  );
}
