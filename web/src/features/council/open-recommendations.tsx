import { Link } from "@tanstack/react-router";
import { type ReactNode, useState } from "react";
import type { Key } from "../../api/types";
import { ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Button, buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { Loaded } from "../../ui/query";
import { applyAction } from "./actions";
import { RecommendationLink, Subject } from "./parts";
import { RecommendationCard } from "./recommendation-card";
import { badgeOf, type Topic, topicFilter, useOpenRecommendations } from "./recommendations";

const CARDS_PER_BATCH = 20;
const MAX_SUGGESTIONS = 4;

/** Shows a card for each open recommendation in a scope, urgent ones first. */
export function OpenRecommendations({ scope: { project, environment, workload }, empty }: { scope: Partial<Key>; empty: ReactNode }) {
  const [limit, setLimit] = useState(CARDS_PER_BATCH);
  const { query, items, hasMore } = useOpenRecommendations({ project, environment, workload }, limit);
  return (
    <Loaded of={query} lines={6}>
      {() => (
        <>
          {items.length === 0 && <Card flush>{empty}</Card>}
          {items.map((item) => (
            <RecommendationCard key={item.id} recommendation={item} />
          ))}
          {hasMore && <Button onClick={() => setLimit(limit + CARDS_PER_BATCH)}>Show more recommendations</Button>}
        </>
      )}
    </Loaded>
  );
}

/** A short list of open recommendations for other pages. It renders nothing if there are none. */
export function Suggestions({ scope: { project, environment, workload }, topics = [] }: { scope: Partial<Key>; topics?: Topic[] }) {
  const { items, hasMore } = useOpenRecommendations({ project, environment, workload, filter: topicFilter(topics) }, MAX_SUGGESTIONS);
  if (items.length === 0) return null;
  const viewAll = (
    <Link to="/council" className={buttonClass("ghost", "sm")}>
      Open Council
    </Link>
  );
  return (
    <Card title="Recommendations" description={hasMore && `The first ${MAX_SUGGESTIONS}`} actions={viewAll} flush>
      <ul aria-label="Recommendations" className="divide-y divide-line">
        {items.map((item) => (
          <li key={item.id} className="flex flex-wrap items-center gap-x-3 gap-y-1.5 px-4 py-2.5">
            <div className="min-w-0 flex-1 basis-64 break-words">
              <RecommendationLink id={item.id}>
                <Message>{item.summary}</Message>
              </RecommendationLink>
              {!workload && (
                <p className="mt-1.5 text-sm text-soft">
                  <Subject recommendation={item} />
                </p>
              )}
            </div>
            <StatusBadge {...badgeOf(item)} />
            <ActionButton action={applyAction(item)} size="sm" />
          </li>
        ))}
      </ul>
    </Card>
  );
}
