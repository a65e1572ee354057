import { useQuery } from "@tanstack/react-query";
import { useSearch } from "@tanstack/react-router";
import { useId, useState } from "react";
import { post } from "../../api/client";
import type { Environment, Page, ReadFile } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { Field, Input, Select } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { EditWorkload } from "../configure/edit-page";
import { NAME_PATTERN } from "../environments/actions";
import { NEW_BREADCRUMB } from "../new/sources";
import { ComposeHint } from "./compose-hint";
import { FilePicker, FolderPicker, type Source } from "./pickers";
import { ProjectEditor, READ_PATH } from "./project-editor";
import { SAMPLES } from "./samples";

export function DeployPage() {
  const { project, environment, workload } = useSearch({ from: "/shell/deploy" });
  if (project && environment && workload) return <EditWorkload key={`${project}/${environment}/${workload}`} workload={{ project, environment, workload }} />;
  return (
    <>
      <PageHeader title="Project file" breadcrumb={NEW_BREADCRUMB} description="Upload a folder, open a project file or start from a sample." cli="optimus deploy" />
      <NewDeployment />
    </>
  );
}

function NewDeployment() {
  const search = useSearch({ from: "/shell/deploy" });
  const setSearch = useSetSearch();
  const [source, setSource] = useState<Source>();
  const { project = source?.folder?.project || "hello", environment = "dev" } = search;
  const sample = SAMPLES.find(({ value }) => value === search.begin) ?? SAMPLES[0];
  const known = useGet<Page<Environment>>("/v1/envs", { page_size: 200, fields: "project,name" }).data?.items ?? [];
  const selectSample = (value: string) => {
    setSource(undefined);
    setSearch({ begin: value }, true);
  };
  return (
    <div className="space-y-4">
      <Card>
        <div className="grid grid-cols-1 gap-4 md:grid-cols-2">
          <FolderPicker source={source} onPick={setSource} />
          <FilePicker source={source} onPick={setSource} />
        </div>
        <div className="mt-4 grid grid-cols-1 gap-4 sm:grid-cols-3">
          <Field label="Sample">
            <Select value={source ? "" : sample.value} onChange={(event) => selectSample(event.target.value)}>
              {source && <option value="">None</option>}
              {SAMPLES.map(({ value, label }) => (
                <option key={value} value={value}>
                  {label}
                </option>
              ))}
            </Select>
          </Field>
          <NameField label="Project" hint="Used unless the file names a project." value={project} suggestions={known.map((item) => item.project)} onChange={(name) => setSearch({ project: name }, true)} />
          <NameField label="Environment" value={environment} suggestions={["dev", ...known.map((item) => item.name)]} onChange={(name) => setSearch({ environment: name }, true)} />
        </div>
      </Card>
      {source?.folder?.hasCompose && source.text === undefined && <ComposeHint />}
      {source?.folder && source.text === undefined ? (
        <DetectedProject key={`${source.id}/${project}/${environment}`} files={source.folder.digest} project={project} environment={environment} />
      ) : (
        <ProjectEditor
          key={source?.id ?? sample.value}
          initialText={source?.text ?? sample.source}
          files={source?.folder?.digest}
          project={project}
          environment={environment}
          note={source?.folder ? undefined : "Without a folder, only container images and programs installed on the nodes can run."}
        />
      )}
    </div>
  );
}

function NameField({ label, hint, value, suggestions, onChange }: { label: string; hint?: string; value: string; suggestions: string[]; onChange: (value: string) => void }) {
  const listId = useId();
  return (
    <Field label={label} hint={hint}>
      <Input key={value} list={listId} defaultValue={value} pattern={NAME_PATTERN} required onBlur={({ target }) => target.value !== value && target.reportValidity() && onChange(target.value)} />
      <datalist id={listId}>
        {[...new Set(suggestions)].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </Field>
  );
}

/** Edits the project file that the server generates for a folder without one. */
function DetectedProject({ files, project, environment }: { files: string; project: string; environment: string }) {
  const detection = useQuery({
    // The file depends on the databases and secrets that the environment has.
    queryKey: [READ_PATH, files, project, environment],
    queryFn: ({ signal }) => post<ReadFile>(READ_PATH, { project, environment, files }, signal),
    // A refetch could generate a different file and discard the user's edits.
    staleTime: "static",
    gcTime: 0,
  });
  return (
    <Loaded of={detection} lines={8}>
      {({ source, found, first_deploy, missing_variables }) => (
        <>
          {found && (
            <Banner tone="busy" title={`Detected ${found}`}>
              The project file below was generated for this folder. Review it before you deploy.
            </Banner>
          )}
          <ProjectEditor initialText={source ?? ""} project={project} environment={environment} files={files} firstDeploy={first_deploy} required={missing_variables} />
        </>
      )}
    </Loaded>
  );
}
