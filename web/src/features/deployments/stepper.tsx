import type { ReactNode } from "react";
import type { Deployment } from "../../api/types";
import { percent, took } from "../../lib/format";
import { shares } from "../../lib/shares";
import { Icon, type IconName } from "../../ui/icons";
import { useNow } from "../../ui/time";
import { type CanaryStep, canarySteps, type ProgressState, stages } from "./progress";

const STATES: Record<ProgressState, { label: string; bar: string; text: string; icon?: IconName }> = {
  passed: { label: "Passed", bar: "bg-good-fill", text: "text-good", icon: "check" },
  current: { label: "In progress", bar: "bg-busy-fill/25", text: "text-busy" },
  pending: { label: "Pending", bar: "bg-idle-soft", text: "text-soft" },
  skipped: { label: "Skipped", bar: "hatched", text: "text-warn", icon: "arrow" },
  shortened: { label: "Promoted early", bar: "bg-warn-fill", text: "text-warn", icon: "arrow" },
  failed: { label: "Failed", bar: "bg-bad-fill", text: "text-bad", icon: "close" },
  stopped: { label: "Stopped", bar: "bg-edge", text: "text-soft", icon: "stop" },
  unreached: { label: "Not reached", bar: "bg-idle-soft", text: "text-soft" },
  unknown: { label: "Not recorded", bar: "bg-idle-soft", text: "text-soft" },
};

const STAGE_NAMES: Record<string, string> = { held: "Approval", preparing: "Prepare", placing: "Schedule", starting: "Start", health: "Health check", shifting: "Shift traffic", baking: "Bake", promoting: "Promote" };

/** A deployment waits for its build, its rehearsal and its backup in one phase. */
function firstStageName({ build, rehearsal }: Deployment) {
  if (!build) return rehearsal ? "Rehearsal" : "Checks";
  return rehearsal ? "Build and rehearsal" : "Build";
}

interface Item {
  name: string;
  state: ProgressState;
  /** Replaces the label of the state. */
  status?: string;
  detail?: ReactNode;
  /** How much of the current item is complete, from 0 to 1. */
  fraction?: number;
}

function Stepper({ label, items }: { label: string; items: Item[] }) {
  return (
    <ol aria-label={label} className="grid grid-cols-[repeat(auto-fit,minmax(7rem,1fr))] gap-x-1.5 gap-y-4">
      {items.map(({ name, state, status, detail, fraction = 1 }) => {
        const { label: stateLabel, bar, text, icon } = STATES[state];
        return (
          <li key={name} aria-current={state === "current" ? "step" : undefined} className="min-w-0">
            <div data-shape className={`mb-2 h-1.5 overflow-hidden rounded-full ${bar}`}>
              {state === "current" && <div className="h-full min-w-2 rounded-full bg-busy-fill" style={{ width: `${100 * fraction}%` }} />}
            </div>
            <div className="text-sm font-semibold">{name}</div>
            <div className={`flex items-center gap-1 text-xs font-medium ${text}`}>
              {icon && <Icon name={icon} className="size-3" />}
              {status ?? stateLabel}
            </div>
            {detail && <div className="mt-0.5 text-xs text-soft">{detail}</div>}
          </li>
        );
      })}
    </ol>
  );
}

const remainingMs = ({ deadline_at }: Deployment, now: number) => (deadline_at ? Math.max(0, Math.ceil((Date.parse(deadline_at) - now) / 1000) * 1000) : undefined);

export function StageStepper({ deployment }: { deployment: Deployment }) {
  const now = useNow();
  const left = remainingMs(deployment, now);
  const countdown = left === undefined ? undefined : deployment.phase === "baking" ? `${took(left)} left` : left > 0 ? `Times out in ${took(left)}` : "Deadline exceeded";
  const items = stages(deployment, now).map(({ phase, state, durationMs }) => ({
    name: phase === "building" ? firstStageName(deployment) : (STAGE_NAMES[phase] ?? phase),
    state,
    status: state === "current" && deployment.paused ? "Paused" : undefined,
    detail: (
      <>
        {durationMs !== undefined && <div>{took(durationMs)}</div>}
        {state === "current" && countdown}
      </>
    ),
  }));
  return <Stepper label="Stages" items={items} />;
}

export const stepName = ({ weight, bakeMs }: CanaryStep) => `${weight}% for ${took(bakeMs).replace(/ 0 min$/, "")}`;

export function CanaryStepper({ deployment }: { deployment: Deployment }) {
  const now = useNow();
  const left = deployment.phase === "baking" ? remainingMs(deployment, now) : undefined;
  const measured = shares(deployment.way ?? [], now);
  const items = canarySteps(deployment, now).map((step): Item => {
    const { state, weight, bakeMs, bakedMs } = step;
    const name = stepName(step);
    if (state === "current") {
      const status = deployment.paused ? "Paused" : deployment.phase === "baking" ? "Baking" : undefined;
      return { name, state, status, detail: left !== undefined && `${took(left)} left`, fraction: left === undefined || bakeMs === 0 ? 0 : 1 - left / bakeMs };
    }
    const share = measured.find((entry) => entry.weight === weight)?.counted;
    const details = [state !== "passed" && state !== "unknown" && bakedMs !== undefined && `After ${took(bakedMs)}`, share !== undefined && `${percent(share)} measured`];
    return { name, state, detail: details.filter(Boolean).join(" · ") };
  });
  return <Stepper label="Canary steps" items={items} />;
}
