import type { ReactNode } from "react";
import type { Workload } from "../../api/types";
import { Card } from "../../ui/card";
import { describeSchedule } from "../backups/policy";
import { scheduleAction, turnOffBackupsAction } from "../backups/schedule-action";
import { editAction } from "../workloads/actions";
import { type WorkloadTab, workloadLink } from "../workloads/links";
import { DomainsCard } from "./domains";
import { settingsAction } from "./form";
import { describeHealth, healthDraft } from "./health";
import { HealthForm } from "./health-form";
import { IngressCard } from "./ingress-card";
import { OverridesCard } from "./overrides";
import { describeReleaseCommand, ReleaseCommandForm } from "./release-command-form";
import { Row } from "./row";
import { CommandForm, ImageForm, LimitsForm, ReplicasForm } from "./runtime-forms";
import { overridesOf, type Settings, splitRange } from "./settings";
import type { Edit } from "./use-settings";
import { addVolumeAction, unmountAction } from "./volumes";
import { WithSettings } from "./with-settings";

function describeLimit(name: string, range?: string | number) {
  const [reserved, limit] = splitRange(range);
  return reserved === limit ? `${name}: ${limit}` : `${name}: ${reserved} reserved, up to ${limit}`;
}

function Sections({ workload, settings }: { workload: Workload; settings: Settings }) {
  const { kind, build, database } = workload.spec;
  const { image, run, replicas = workload.replicas_desired, cpu, memory, health, volumes = [] } = settings.values;
  const backup = settings.backup_in_force;
  const of = (...fields: string[]) => overridesOf(settings, ...fields);
  const form = (label: string, render: (edit: Edit) => ReactNode) => settingsAction(workload, { label, icon: "edit" }, render);
  const view = (label: string, tab: WorkloadTab) => ({ label, link: workloadLink(workload, { tab }) });
  // Optimus defines the port, health check, replica and volume of a database.
  const isServer = kind !== "job" && !database;
  const scaling = String(replicas).includes("..") ? `Autoscaling from ${splitRange(replicas).join(" to ")}` : String(replicas);
  return (
    <>
      {isServer && <DomainsCard workload={workload} settings={settings} />}
      {(!!workload.urls?.length || settings.values.domain) && <IngressCard workload={workload} settings={settings} />}
      <Card flush title="Runtime">
        <ul className="divide-y divide-line">
          {image && !build && <Row title="Image" lines={[`\`${image}\``]} overrides={of("image")} action={form("Edit image", (edit) => <ImageForm edit={edit} />)} />}
          {!database && <Row title="Start command" lines={[run ? `\`${[run].flat().join(" ")}\`` : "Defined by the build or the image"]} overrides={of("run")} action={form("Edit start command", (edit) => <CommandForm edit={edit} />)} />}
          {kind === "service" && !database && <Row title="Release command" lines={describeReleaseCommand(settings.values.release_command)} overrides={of("release_command")} action={form("Edit release command", (edit) => <ReleaseCommandForm edit={edit} />)} />}
          {kind === "service" && !database && <Row title="Replicas" lines={[scaling]} overrides={of("replicas", "autoscale")} action={form("Edit replicas", (edit) => <ReplicasForm edit={edit} count={workload.replicas_desired} />)} />}
          <Row title="Limits" lines={[describeLimit("CPU cores", cpu), describeLimit("Memory", memory)]} overrides={of("cpu", "memory")} action={form("Edit limits", (edit) => <LimitsForm edit={edit} />)} />
          {isServer && <Row title="Health check" lines={[describeHealth(healthDraft(health))]} overrides={of("health")} action={form("Edit health check", (edit) => <HealthForm edit={edit} />)} />}
        </ul>
      </Card>
      <Card flush title="Storage">
        <ul className="divide-y divide-line">
          {!database && <Row title="Volumes" lines={volumes.length > 0 ? volumes.map((volume) => `\`${volume}\``) : ["None"]} overrides={of("volumes")} action={addVolumeAction(workload)} menu={volumes.map((volume) => unmountAction(workload, volume))} />}
          <Row title="Backups" lines={[describeSchedule(backup)]} overrides={of("backup")} action={scheduleAction(workload, !!backup)} menu={[view("View backups", "backups"), backup && turnOffBackupsAction(workload)]} />
        </ul>
      </Card>
      <Card flush title="Advanced">
        <ul className="divide-y divide-line">
          <Row title="All settings" lines={["Edit any field as TOML."]} overrides={[]} action={editAction(workload)} />
          <Row title="Project file" lines={["Compare the file between releases and environments."]} overrides={[]} action={view("View project file", "config")} />
          <Row title="Access" lines={["The users and groups that have a role here."]} overrides={[]} action={view("View access", "access")} />
        </ul>
      </Card>
      <OverridesCard workload={workload} settings={settings} />
    </>
  );
}

export function SettingsTab({ workload }: { workload: Workload }) {
  return <WithSettings workload={workload}>{(settings) => <Sections workload={workload} settings={settings} />}</WithSettings>;
}
