import { nodePath } from "../../api/client";
import type { DiskUsage } from "../../api/types";
import { bytes } from "../../lib/format";
import { Card } from "../../ui/card";
import { Code } from "../../ui/code";
import { Loaded, useGet } from "../../ui/query";

/** Each request makes the node measure its files. */
const REFRESH_MS = 300_000;
const NAMED_MAX = 3;

const CATEGORIES: Record<DiskUsage["entries"][number]["category"], string> = {
  volumes: "Volumes",
  wal: "WAL",
  backups: "Backups",
  previous_data: "Previous data",
  replicas: "Files of replicas",
  artifacts: "Artifacts",
  images: "Images",
  caches: "Caches",
  logs: "Logs",
  state: "State",
};

const sum = (entries: DiskUsage["entries"]) => entries.reduce((total, entry) => total + entry.bytes, 0);

function rows({ entries, used_bytes, partial }: DiskUsage): { label: string; size: number; detail: string }[] {
  const known = Object.entries(CATEGORIES).flatMap(([category, label]) => {
    const own = entries.filter((entry) => entry.category === category);
    const named = own.slice(0, NAMED_MAX).map((entry) => (own.length === 1 ? entry.name : `${entry.name} (${bytes(entry.bytes)})`));
    const more = own.length > NAMED_MAX ? ` and ${own.length - NAMED_MAX} more` : "";
    return own.length === 0 ? [] : [{ label, size: sum(own), detail: named.join(", ") + more }];
  });
  const detail = partial ? "The system, other programs, and files that were not measured in time" : "The system and other programs";
  return [...known, { label: "Other", size: Math.max(used_bytes - sum(entries), 0), detail }];
}

/** Shows what uses the disk of a node's data directory. */
export function NodeDisk({ node }: { node: string }) {
  const query = useGet<DiskUsage>(`${nodePath(node)}/disk`, {}, REFRESH_MS);
  return (
    <Card flush title="Disk usage">
      <Loaded of={query} lines={4}>
        {(usage) => (
          <ul aria-label="Disk usage by category" className="divide-y divide-line text-sm">
            {rows(usage).map(({ label, size, detail }) => (
              <li key={label} className="flex flex-wrap gap-x-4 px-4 py-2 wrap-anywhere">
                <span className="w-28 font-medium">{label}</span>
                <span className="w-20 text-right tabular-nums">{bytes(size)}</span>
                <span className="text-soft">{detail}</span>
              </li>
            ))}
            <li className="px-4 py-2 text-soft wrap-anywhere">
              <Code>optimus nodes prune</Code> frees caches and unreferenced data.
            </li>
          </ul>
        )}
      </Loaded>
    </Card>
  );
}
