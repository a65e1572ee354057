import { useId, useState } from "react";
import { address, workloadPath } from "../../api/client";
import type { Workload } from "../../api/types";
import { bytes, cores, count, parseBytes, shortBytes } from "../../lib/format";
import { type Action, ActionButton } from "../../ui/action";
import { Button } from "../../ui/button";
import { Card } from "../../ui/card";
import { Input } from "../../ui/form";
import { FitPreview, type Limits } from "./fit-preview";

/** Maps a value to the position of a slider and to text. Larger values than `max` can still be typed. */
interface Scale {
  min: number;
  max: number;
  toPosition: (value: number) => number;
  fromPosition: (position: number) => number;
  toText: (value: number) => string;
  parse: (text: string) => number | undefined;
  describe: (value: number) => string;
}

const MIB = 1024 ** 2;
const CPU_STEPS = 20;
const MEMORY_STEPS_PER_DOUBLING = 8;

const REPLICAS: Scale = { min: 0, max: 50, toPosition: Number, fromPosition: Number, toText: String, parse: (text) => (/^\d{1,5}$/.test(text) ? Number(text) : undefined), describe: (value) => count(value, "replica", "replicas") };

const CPU: Scale = {
  min: 1 / CPU_STEPS,
  max: 8,
  toPosition: (value) => Math.round(value * CPU_STEPS),
  fromPosition: (position) => position / CPU_STEPS,
  toText: String,
  parse: (text) => (Number(text) > 0 && Number.isFinite(Number(text)) ? Number(text) : undefined),
  describe: cores,
};

const MEMORY: Scale = {
  min: 4 * MIB,
  max: 8192 * MIB,
  toPosition: (value) => Math.round(Math.log2(Math.max(value, MIB) / MIB) * MEMORY_STEPS_PER_DOUBLING),
  fromPosition: (position) => {
    const size = MIB * 2 ** (position / MEMORY_STEPS_PER_DOUBLING);
    // Small sizes need a fine grain, or neighbouring positions would have the same value and the arrow keys would stick.
    const grain = size > 1024 * MIB ? 64 * MIB : size > 128 * MIB ? 8 * MIB : size > 16 * MIB ? MIB : MIB / 8;
    return Math.round(size / grain) * grain;
  },
  toText: shortBytes,
  parse: parseBytes,
  describe: bytes,
};

function Slider({ label, scale, value, onChange }: { label: string; scale: Scale; value: number; onChange: (value: number) => void }) {
  const id = useId();
  const [draft, setDraft] = useState<string>();
  const type = (text: string) => {
    setDraft(text);
    const parsed = scale.parse(text);
    if (parsed !== undefined) onChange(parsed);
  };
  return (
    <div className="grid grid-cols-[minmax(0,1fr)_5.5rem] items-center gap-x-3 gap-y-0.5">
      <label htmlFor={id} className="text-sm font-medium">
        {label}
      </label>
      <Input id={id} value={draft ?? scale.toText(value)} aria-invalid={draft !== undefined && scale.parse(draft) === undefined} onChange={(event) => type(event.target.value)} onBlur={() => setDraft(undefined)} className="text-right text-sm" />
      <input
        type="range"
        aria-label={label}
        aria-valuetext={scale.describe(value)}
        min={scale.toPosition(scale.min)}
        max={scale.toPosition(scale.max)}
        value={scale.toPosition(Math.min(value, scale.max))}
        onChange={(event) => onChange(scale.fromPosition(Number(event.target.value)))}
        className="col-span-2 h-6 w-full"
      />
    </div>
  );
}

const hasFixedCount = ({ spec, autoscaling }: Workload) => spec.kind === "service" && !spec.database && !autoscaling;

function applyAction(workload: Workload, current: Limits, next: Limits): Action {
  const name = address(workload);
  const changed = (field: keyof Limits) => (next[field] === current[field] ? undefined : next[field]);
  return {
    label: "Apply changes",
    title: `Change the resources of ${name}`,
    needs: ["scale", workload],
    dialog: <p>This will apply the new limits to running replicas without a restart, where their node has capacity. The project file will not change, so its next deployment will restore the old values. For a lasting change, use the Settings tab.</p>,
    request: () => ({
      path: `${workloadPath(workload)}:scale`,
      body: { copies: changed("replicas"), cpu: changed("cpu"), cpu_request: changed("cpu") && next.cpu_request, memory_request: changed("memory_request"), memory_limit: changed("memory_limit") },
      cli: `optimus scale ${name}${hasFixedCount(workload) ? ` ${next.replicas}` : ""} --cpu ${[next.cpu_request, next.cpu].filter(Boolean).join("..")} --memory ${shortBytes(next.memory_request)}..${shortBytes(next.memory_limit)}`,
    }),
    success: `Updating the resources of ${name}.`,
  };
}

/** Sliders for the replica count and the limits, with a preview of whether the result fits on the nodes. */
export function LimitsCard({ workload }: { workload: Workload }) {
  const { kind, resources } = workload.spec;
  const current: Limits = { replicas: workload.replicas_desired, cpu: resources.cpu, cpu_request: resources.cpu_request ?? undefined, memory_request: resources.memory_request, memory_limit: resources.memory_limit };
  const [chosen, setChosen] = useState(current);
  const update = (patch: Partial<Limits>) => setChosen({ ...chosen, ...patch });
  // The reservation is capped here and not in the state, so it survives while a new limit is typed digit by digit.
  const limits = { ...chosen, cpu_request: chosen.cpu_request && chosen.cpu_request < chosen.cpu ? chosen.cpu_request : undefined, memory_request: Math.min(chosen.memory_request, chosen.memory_limit) };
  const unchanged = JSON.stringify(limits) === JSON.stringify(current);
  const disabledReason = (workload.phase === "stopped" && "Start the workload first") || (kind === "job" && "A job's limits are set on its Settings tab") || (unchanged && "Nothing has changed");
  return (
    <Card title="Resources" description={`Limits apply to each replica.${workload.autoscaling ? " The autoscaler sets the replica count." : ""}`}>
      <div className="space-y-3">
        {hasFixedCount(workload) && <Slider label="Replicas" scale={{ ...REPLICAS, max: Math.max(REPLICAS.max, current.replicas * 2) }} value={limits.replicas} onChange={(replicas) => update({ replicas })} />}
        <Slider label="CPU limit (cores)" scale={{ ...CPU, max: Math.max(CPU.max, current.cpu) }} value={limits.cpu} onChange={(cpu) => update({ cpu })} />
        <Slider label="Memory reserved" scale={MEMORY} value={limits.memory_request} onChange={(size) => update({ memory_request: size, memory_limit: Math.max(limits.memory_limit, size) })} />
        <Slider label="Memory limit" scale={MEMORY} value={limits.memory_limit} onChange={(size) => update({ memory_limit: size })} />
        <div role="status" className="text-sm">
          {unchanged ? <p className="text-soft">Change a value to check whether it fits on the nodes.</p> : <FitPreview workload={workload} limits={limits} />}
        </div>
        <div className="flex justify-end gap-2">
          {!unchanged && (
            <Button variant="ghost" onClick={() => setChosen(current)}>
              Reset
            </Button>
          )}
          <ActionButton action={{ ...applyAction(workload, current, limits), disabledReason }} />
        </div>
      </div>
    </Card>
  );
}
