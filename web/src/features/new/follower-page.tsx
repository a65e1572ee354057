/** Adds a worker or a cron job that runs the build and the variables of an existing service. */
import type { LinkOptions } from "@tanstack/react-router";
import { useState } from "react";
import { address, workloadPath } from "../../api/client";
import type { Key, Page } from "../../api/types";
import { useScope } from "../../app/scope";
import { Banner } from "../../ui/banner";
import { Field, formText, Input, optionalText, Select } from "../../ui/form";
import { RequirePermission } from "../../ui/permitted";
import { Loaded, useGet } from "../../ui/query";
import { cronLabel } from "../backups/cron-label";
import { workloadLink } from "../workloads/links";
import { NAME_INPUT, type Send, SourceForm } from "./source-form";

const MAX_CHOICES = 500;

type Service = Key & { spec: { database?: unknown; labels?: Record<string, string> } };

function FollowerPage({ isJob }: { isJob: boolean }) {
  const query = useGet<Page<Service>>("/v1/workloads", { ...useScope(), filter: 'spec.kind = "service"', fields: "project,environment,workload,spec.database,spec.labels", page_size: MAX_CHOICES });
  const services = query.data?.items.filter(({ spec }) => !spec?.database && !spec?.labels?.["optimus-extends"]) ?? [];
  const [chosen, setChosen] = useState<string>();
  const [schedule, setSchedule] = useState("0 3 * * *");
  const service = services.find((item) => address(item) === chosen) ?? services[0];
  const submit = async (form: FormData, send: Send): Promise<LinkOptions | undefined> => {
    if (!service) return undefined;
    const name = formText(form, "name");
    await send({ path: `${workloadPath(service)}:extend`, body: { name, run: formText(form, "run"), schedule: optionalText(form, "schedule"), timezone: optionalText(form, "timezone") } });
    return workloadLink({ ...service, workload: name });
  };
  return (
    <SourceForm title={isJob ? "Cron job" : "Worker"} description="It will use a service's build and variables, and follow its deploys." submitLabel={isJob ? "Create cron job" : "Create worker"} disabledReason={!service && "Deploy a service first"} submit={submit}>
      <Loaded of={query}>
        {() =>
          service ? (
            <Field label="Service" hint={query.data?.next_page_token && "Select a project in the top bar to see the remaining services."}>
              <Select value={address(service)} onChange={(event) => setChosen(event.target.value)}>
                {services.map((item) => (
                  <option key={address(item)}>{address(item)}</option>
                ))}
              </Select>
            </Field>
          ) : (
            <Banner title="No services yet">Deploy a service first.</Banner>
          )
        }
      </Loaded>
      {service && <RequirePermission needs={["deploy", service]} />}
      <Field label="Name">
        <Input name="name" {...NAME_INPUT} defaultValue={isJob ? "cron" : "worker"} />
      </Field>
      <Field label="Command">
        <Input name="run" required className="font-mono" placeholder={isJob ? "npm run cleanup" : "npm run worker"} />
      </Field>
      {isJob && (
        <div className="grid grid-cols-1 gap-3 sm:grid-cols-2">
          <Field label="Schedule" hint={cronLabel(schedule) ?? "A cron expression."}>
            <Input name="schedule" required className="font-mono" value={schedule} onChange={(event) => setSchedule(event.target.value)} />
          </Field>
          <Field label="Time zone">
            <Input name="timezone" required defaultValue="UTC" />
          </Field>
        </div>
      )}
    </SourceForm>
  );
}

export const WorkerPage = () => <FollowerPage isJob={false} />;
export const CronJobPage = () => <FollowerPage isJob />;
