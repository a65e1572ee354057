/** Edits a project file, with live validation and a live plan. */
import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { useNavigate } from "@tanstack/react-router";
import { lazy, Suspense, useMemo, useRef, useState } from "react";
import { ApiError, post } from "../../api/client";
import { type Needs, useDenied, useMay } from "../../api/me";
import type { DeployAnswer, Plan, ReadFile } from "../../api/types";
import { PROJECT_FILE } from "../../lib/folder";
import { count } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { ConfirmName } from "../../ui/form";
import { Skeleton } from "../../ui/skeleton";
import { hasComposeServices } from "../new/compose-files";
import { progressLink } from "../new/sources";
import { MissingSecrets } from "../secrets/missing-secrets";
import { useDebounced } from "../../ui/use-debounced";
import { AllLosses, KeptOverrides } from "../deployments/report";
import { isProduction } from "../workloads/links";
import type { EditorHandle } from "./code-editor";
import { ComposeHint } from "./compose-hint";
import { type Diagnostic, parseDiagnostics } from "./diagnostics";
import { FirstDeploy, WorkloadPlan } from "./plan";

const CodeEditor = lazy(() => import("./code-editor"));

export const READ_PATH = "/v1/project-files:read";

interface ProjectEditorProps {
  initialText: string;
  project: string;
  environment: string;
  /** The digest of the uploaded folder. */
  files?: string;
  /** Explains which source files will be deployed. */
  note?: string;
  /** What `initialText` creates and runs, if it was generated for an application's first deploy. */
  firstDeploy?: string[];
  /** The variables that the application requires. */
  required?: string[];
}

function useLivePlan(text: string, { project, environment, files }: ProjectEditorProps, enabled: boolean) {
  const source = useDebounced(text);
  const read = useQuery({
    queryKey: [READ_PATH, project, environment, files, source],
    queryFn: ({ signal }) => post<ReadFile>(READ_PATH, { source, project, environment, files }, signal),
    enabled,
  });
  const request = read.data?.request;
  const plan = useQuery({
    queryKey: ["/v1/plan", request],
    queryFn: ({ signal }) => post<Plan>("/v1/plan", request, signal),
    enabled: !!request,
    placeholderData: keepPreviousData,
  });
  const diagnostics = useMemo(() => (read.error instanceof ApiError ? parseDiagnostics(read.error.problem.detail) : []), [read.error]);
  const validated = text === source && !read.isFetching;
  return { read, plan, request, diagnostics, validated, current: validated && !plan.isPlaceholderData && !plan.isFetching };
}

export function ProjectEditor(props: ProjectEditorProps) {
  const navigate = useNavigate();
  const editor = useRef<EditorHandle>(null);
  const [text, setText] = useState(props.initialText);
  const needs: Needs = ["deploy", { project: props.project, environment: props.environment }];
  const denied = useDenied(needs);
  const { read, plan, request, diagnostics, validated, current } = useLivePlan(text, props, useMay(needs));
  const planned = read.isError || plan.isError ? undefined : plan.data;
  const changed = planned?.workloads.filter(({ action }) => action !== "unchanged") ?? [];
  const replaced = changed.filter(({ action }) => action !== "create").map(({ workload }) => workload);
  const isCompose = read.isError && hasComposeServices(text);
  // The file can name a different project.
  const { project, environment } = request ?? props;

  const deploy: Action<DeployAnswer> = {
    label: "Deploy",
    title: `Deploy to ${project}/${environment}`,
    needs: ["deploy", { project, environment }],
    disabledReason: (read.isError && "The project file has errors") || (plan.isError && "The plan failed") || ((!planned || !current) && "The plan is loading") || (changed.length === 0 && "There are no changes"),
    dialog: (
      <>
        <p>
          This will deploy <b>{changed.map(({ workload }) => workload).join(", ")}</b> as planned. If the plan is out of date, nothing will be deployed.
        </p>
        {replaced.length > 0 && <Banner tone="warn" title={`This will replace the existing ${replaced.join(", ")}`}>To deploy alongside instead, change the name, the project or the environment.</Banner>}
        {text === props.initialText && <FirstDeploy steps={props.firstDeploy} />}
        <AllLosses reports={planned?.reports} />
        {isProduction(environment) && <ConfirmName name={environment} />}
      </>
    ),
    request: () => ({ path: "/v1/deploy", body: { ...request, if_plan: planned?.digest }, cli: `optimus deploy --env ${environment}` }),
    success: `Deploying to ${project}/${environment}.`,
    onSuccess: ({ deployments }) => deployments.length > 0 && void navigate(progressLink(deployments)),
  };

  const planContent = () => {
    if (denied) return <Banner tone="warn" title="You cannot deploy to this environment">{denied}.</Banner>;
    if (isCompose) return <ComposeHint />;
    if (diagnostics.length > 0) return <ErrorList diagnostics={diagnostics} onSelect={(diagnostic) => editor.current?.reveal(diagnostic)} />;
    const failed = [read, plan].find((query) => query.isError);
    if (failed) return <ErrorBanner error={failed.error} onRetry={() => void failed.refetch()} />;
    if (!planned) return <Skeleton lines={3} />;
    return (
      <div role="status" className="space-y-5">
        {changed.length === 0 && <EmptyState title="No changes">The environment already matches this file.</EmptyState>}
        {changed.map((workload) => (
          <WorkloadPlan key={workload.workload} plan={workload} report={planned.reports?.[workload.workload]} />
        ))}
        <MissingSecrets project={project} environment={environment} names={[...(props.required ?? []), ...Object.values(request?.workloads ?? {}).flatMap(({ secrets = [] }) => secrets)]} />
        <KeptOverrides reports={planned.reports} />
        {read.data?.warnings?.map((warning) => (
          <Banner key={warning} tone="warn" title="Warning">
            <Message>{warning}</Message>
          </Banner>
        ))}
      </div>
    );
  };

  return (
    <div className="grid grid-cols-1 items-start gap-4 xl:grid-cols-[minmax(0,1fr)_26rem]">
      <Card flush title={PROJECT_FILE} footer={props.note && <p><Message>{props.note}</Message></p>}>
        <Suspense fallback={<Skeleton lines={12} />}>
          <CodeEditor ref={editor} label="Project file" initialText={props.initialText} onChange={setText} diagnostics={validated && !isCompose ? diagnostics : undefined} />
        </Suspense>
      </Card>
      <Card title="Plan" description={planned && !current ? "Updating…" : `${project}/${environment}`} actions={<ActionButton action={deploy} variant="primary" />}>
        {planContent()}
      </Card>
    </div>
  );
}

export function ErrorList({ diagnostics, onSelect }: { diagnostics: Diagnostic[]; onSelect: (diagnostic: Diagnostic) => void }) {
  return (
    <Banner tone="bad" role="alert" title={`${count(diagnostics.length, "error", "errors")} in ${PROJECT_FILE}`}>
      <ul className="space-y-1 text-sm">
        {diagnostics.map((diagnostic, index) => (
          <li key={index}>
            <button type="button" className="link mr-1.5 min-h-6" onClick={() => onSelect(diagnostic)}>
              Line {diagnostic.line}
            </button>
            <Message>{diagnostic.message}</Message>
          </li>
        ))}
      </ul>
    </Banner>
  );
}
