/** The setup checklist. It is the home page of an empty cluster, and a small card on the overview afterwards. */
import { Link, type LinkOptions } from "@tanstack/react-router";
import { useState } from "react";
import { useMay } from "../../api/me";
import type { Page, Status } from "../../api/types";
import { ActionButton } from "../../ui/action";
import { Button, buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { Icon, Mark } from "../../ui/icons";
import { useGet } from "../../ui/query";
import { DEPLOY_ACTION } from "../new/sources";

const DISMISSED_KEY = "first-steps";

interface Step {
  title: string;
  text: string;
  linkLabel: string;
  link: LinkOptions;
  done: boolean;
}

function useSteps(status: Status) {
  const backups = useGet<{ bucket?: unknown }>("/v1/backups/bucket");
  const users = useGet<Page<unknown>>("/v1/users", { page_size: 1 });
  const steps: Step[] = [
    { title: "Add a node", text: "Create a join token, and pass it to the agent on the host.", linkLabel: "View nodes", link: { to: "/nodes" }, done: status.nodes_up + status.nodes_down > 0 },
    { title: "Deploy an application", text: "Start from a git repository, an image, a template or a folder.", linkLabel: "Deploy from the browser", link: { to: "/new" }, done: status.workloads > 0 },
    { title: "Protect your data", text: "Choose a bucket, so that the backups survive the loss of a host.", linkLabel: "View backups", link: { to: "/backups" }, done: !!backups.data?.bucket },
    { title: "Add your team", text: "Send each user an invitation link with a role.", linkLabel: "Invite users", link: { to: "/access", search: { tab: "invitations" } }, done: !!users.data?.items.length },
  ];
  const done = steps.filter((step) => step.done).length;
  return { steps, progress: `${done} of ${steps.length} steps done`, complete: done === steps.length, loading: backups.isPending || users.isPending };
}

function StepMarker({ number, done, current }: { number: number; done: boolean; current?: boolean }) {
  const colours = done ? "bg-good-soft text-good" : current ? "bg-accent-fill text-on-accent" : "bg-idle-soft text-soft";
  return (
    <span className={`grid size-6 shrink-0 place-content-center rounded-full text-xs font-semibold ${colours}`}>
      {done ? <Icon name="check" className="size-3.5" /> : number}
      {done && <span className="sr-only">Done:</span>}
    </span>
  );
}

/** Only administrators can complete the setup steps. */
export function Welcome({ status }: { status: Status }) {
  if (useMay(["access"])) return <SetupSteps status={status} />;
  return (
    <Card flush>
      <EmptyState icon="folder" title="No projects yet" action={<ActionButton action={DEPLOY_ACTION} />}>
        Your first deployment creates a project.
      </EmptyState>
    </Card>
  );
}

function SetupSteps({ status }: { status: Status }) {
  const { steps, progress } = useSteps(status);
  const current = steps.find(({ done }) => !done);
  return (
    <Card flush>
      <div className="flex items-center gap-4 bg-linear-to-r from-accent-soft to-card p-6">
        <Mark className="size-11 shrink-0" />
        <div>
          <h2 className="text-xl font-semibold tracking-tight">Welcome to Optimus</h2>
          <p className="text-soft">Your cluster has no workloads yet. {progress}.</p>
        </div>
      </div>
      <ol className="grid grid-cols-1 gap-px border-t border-line bg-line md:grid-cols-2 xl:grid-cols-4">
        {steps.map((step, index) => (
          <li key={step.title} className="flex flex-col gap-3 bg-card p-5">
            <h3 className="flex items-center gap-2.5 font-semibold">
              <StepMarker number={index + 1} done={step.done} current={step === current} />
              {step.title}
            </h3>
            <p className="text-sm text-soft">{step.text}</p>
            <Link {...step.link} className={`mt-auto ${buttonClass(step === current ? "primary" : "secondary")}`}>
              {step.linkLabel}
            </Link>
          </li>
        ))}
      </ol>
    </Card>
  );
}

function isDismissed() {
  try {
    return localStorage.getItem(DISMISSED_KEY) === "done";
  } catch {
    return false;
  }
}

function Checklist({ status, onDismiss }: { status: Status; onDismiss: () => void }) {
  const { steps, progress, complete, loading } = useSteps(status);
  if (loading || complete) return null;
  const dismiss = (
    <Button variant="ghost" size="sm" onClick={onDismiss}>
      Dismiss
    </Button>
  );
  return (
    <Card title="Setup checklist" description={progress} actions={dismiss}>
      <ul className="space-y-3 text-sm">
        {steps
          .filter(({ done }) => !done)
          .map(({ title, text, link }) => (
            <li key={title}>
              <Link {...link} className="link font-medium">
                {title}
              </Link>
              <p className="text-soft">{text}</p>
            </li>
          ))}
      </ul>
    </Card>
  );
}

export function GetStartedCard({ status }: { status: Status }) {
  const [dismissed, setDismissed] = useState(isDismissed);
  const dismiss = () => {
    try {
      localStorage.setItem(DISMISSED_KEY, "done");
    } catch {
      // Without storage, the checklist returns on the next visit.
    }
    setDismissed(true);
    document.querySelector("h1")?.focus({ preventScroll: true });
  };
  return dismissed ? null : <Checklist status={status} onDismiss={dismiss} />;
}
