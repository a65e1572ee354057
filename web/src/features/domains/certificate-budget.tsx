import { optimus } from "../../api/client";
import type { Ingress } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Card, DescriptionList } from "../../ui/card";
import { Field, formText, Input } from "../../ui/form";

const budgetAction = (ingress: Ingress): Action => ({
  label: "Edit budget",
  submitLabel: "Save budget",
  icon: "edit",
  needs: ["cluster:admin"],
  dialog: (
    <Field label="New certificates per week (optional)" hint="Your CA's limit per registered domain. Leave empty for 50 with Let's Encrypt, and no limit with other CAs.">
      <Input name="budget" type="number" min={1} defaultValue={ingress.certificate_budget ?? ""} />
    </Field>
  ),
  request: (form) => {
    const budget = Number(formText(form, "budget"));
    return { method: "PATCH", path: "/v1/ingress", body: { certificate_budget: budget }, cli: optimus("domains", "set", `--certificate-budget=${budget}`) };
  },
  success: "Certificate budget saved.",
});

function Waiting({ until }: { until: string }) {
  return (
    <>
      <StatusBadge status="warning" tone="warn" label="Waiting" /> until {new Date(until).toLocaleString()}
    </>
  );
}

export function CertificateBudget({ ingress }: { ingress: Ingress }) {
  const usage = ingress.certificate_usage;
  return (
    <Card title="Certificate budget" actions={<ActionButton size="sm" action={budgetAction(ingress)} />}>
      {usage ? (
        <DescriptionList
          items={[
            ["Registered domain", usage.registered_domain],
            ["New in the last 7 days", `${usage.used} of ${usage.limit}`],
            ["Reserve", `${usage.reserve} for explicit domains`],
            ["Default URLs", usage.exhausted_until ? <Waiting key="wait" until={usage.exhausted_until} /> : "Within budget"],
          ]}
        />
      ) : (
        <p className="text-sm text-soft">No budget applies. It needs a public base domain, automatic certificates and a CA with a weekly limit.</p>
      )}
    </Card>
  );
}
