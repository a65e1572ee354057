/** Queries and display names of recommendations. */
import type { Query } from "../../api/client";
import type { Page, Recommendation } from "../../api/types";
import { all, any, is } from "../../lib/filter";
import { statusLabel, type Tone } from "../../lib/phases";
import { useGet } from "../../ui/query";

export type Topic = Recommendation["topic"];

export const recommendationPath = (id: number | string) => `/v1/recommendations/${encodeURIComponent(id)}`;

/** The topics about a workload that is failing or is about to. */
const URGENT: Topic[] = ["roll_back", "raise_memory", "raise_cpu", "fault"];

export const topicFilter = (topics: Topic[]) => any(...topics.map((topic) => is("topic", topic)));

/** Loads up to `limit` open recommendations. Urgent ones have a request of their own, so that newer advice cannot crowd them out. */
export function useOpenRecommendations({ filter, ...scope }: Query & { filter?: string }, limit: number) {
  const useList = (topics?: string) => useGet<Page<Recommendation>>("/v1/recommendations", { ...scope, filter: all(filter, topics), page_size: limit });
  const urgent = useList(topicFilter(URGENT));
  const others = useList(all(...URGENT.map((topic) => `topic != "${topic}"`)));
  const pages = urgent.data && others.data ? [urgent.data, others.data] : [];
  const items = [...new Map(pages.flatMap((page) => page.items).map((item) => [item.id, item])).values()];
  return {
    /** The request that decides whether the list is loading or has failed. */
    query: urgent.data ? others : urgent,
    items: items.slice(0, limit),
    hasMore: items.length > limit || pages.some((page) => page.next_page_token),
  };
}

const STATUS_TONES: Partial<Record<Recommendation["status"], Tone>> = { watching: "busy", succeeded: "good", failed: "bad", undone: "warn" };

/** Returns the badge of a recommendation. An open one shows its verdict or urgency instead of its status. */
export function badgeOf({ status, verdict, topic }: Recommendation): { status: string; label: string; tone: Tone } {
  if (status !== "open") return { status, label: statusLabel(status), tone: STATUS_TONES[status] ?? "idle" };
  if (verdict !== "recommended") return { status, label: statusLabel(verdict), tone: verdict === "vetoed" ? "bad" : "warn" };
  return URGENT.includes(topic) ? { status, label: "Urgent", tone: "warn" } : { status, label: "Open", tone: "idle" };
}
