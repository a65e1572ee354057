import type { PipelineRun, PipelineStage } from "../../api/types";
import { statusLabel, type Tone } from "../../lib/phases";
import { StatusDot } from "../../ui/badge";
import { Icon, type IconName } from "../../ui/icons";
import { shortSha } from "../deployments/commit";
import { Elapsed } from "./parts";
import { statusTone } from "./runs";

export const STAGE_KINDS: Record<PipelineStage["kind"], { icon: IconName; description: string }> = {
  source: { icon: "pipelines", description: "Fetches the commit and reads the project file." },
  build: { icon: "services", description: "Builds each workload once, for all later stages." },
  test: { icon: "terminal", description: "Runs a command in the built workload." },
  deploy: { icon: "deployments", description: "Deploys the project to an environment." },
  check: { icon: "activity", description: "Checks an environment, and rolls it back if the command fails." },
  approve: { icon: "access", description: "Waits for a user with the approve permission." },
  promote: { icon: "environments", description: "Promotes the releases that this run deployed, without a new build." },
};

const BARS: Record<Tone, string> = { good: "bg-good-fill", busy: "bg-busy-fill motion-safe:animate-pulse", warn: "bg-warn-fill", bad: "bg-bad-fill", idle: "bg-idle-soft" };

/** Keeps the stages of a short pipeline from stretching across the page. */
const MAX_STAGE_REM = 14;

interface StageGraphProps {
  run: PipelineRun;
  selected?: PipelineStage;
  onSelect: (name: string) => void;
}

/** Draws the stages in order, from the commit to the last environment. Each stage is a button that selects it. */
export function StageGraph({ run: { stages, commit }, selected, onSelect }: StageGraphProps) {
  return (
    <ol aria-label="Stages" style={{ maxWidth: `${stages.length * MAX_STAGE_REM}rem` }} className="grid grid-cols-[repeat(auto-fit,minmax(7rem,1fr))] gap-4">
      {stages.map((stage, index) => {
        const { name, kind, status, environment, command, started_at, ended_at } = stage;
        const tone = statusTone(status);
        const detail = kind === "source" ? commit && shortSha(commit) : (command ?? (environment && `to ${environment}`));
        return (
          <li key={name} className="relative min-w-0">
            <button
              type="button"
              aria-pressed={stage === selected}
              onClick={() => onSelect(name)}
              className="flex size-full flex-col gap-0.5 rounded-md border border-line-strong p-2.5 text-left hover:bg-subtle aria-pressed:border-accent-fill aria-pressed:ring-1 aria-pressed:ring-accent-fill"
            >
              <span data-shape className={`mb-1.5 h-1 w-full rounded-full ${BARS[tone]}`} />
              <span className="flex w-full items-center gap-1.5 text-sm font-semibold">
                <Icon name={STAGE_KINDS[kind].icon} className="size-3.5 text-soft" />
                <span className="truncate">{name}</span>
              </span>
              <span className="min-h-4 w-full truncate text-xs text-soft">{detail}</span>
              <span className="flex flex-wrap items-center gap-x-1.5 text-xs font-medium">
                <StatusDot tone={tone} />
                {statusLabel(status)}
                {started_at && (
                  <span className="font-normal text-soft">
                    <Elapsed start={started_at} end={ended_at} />
                  </span>
                )}
              </span>
            </button>
            {index < stages.length - 1 && <Icon name="right" className="absolute top-1/2 left-full size-4 -translate-y-1/2 text-soft max-sm:hidden" />}
          </li>
        );
      })}
    </ol>
  );
}
