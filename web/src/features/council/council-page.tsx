import { Link, useSearch } from "@tanstack/react-router";
import { may, useMe } from "../../api/me";
import type { CouncilStatus, Page, Recommendation, Role } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { type Action, ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { PageHeader } from "../../ui/page-header";
import { isMissing, Loaded, useGet } from "../../ui/query";
import { selectedOption, Tabs } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { useIsNarrow } from "../../ui/use-narrow";
import { Healing } from "./healing";
import { History } from "./history";
import { OpenRecommendations } from "./open-recommendations";
import { RecommendationCard } from "./recommendation-card";
import { recommendationPath } from "./recommendations";

const TABS = [
  { value: "open", label: "Recommendations" },
  { value: "history", label: "History" },
  { value: "healing", label: "Self-healing" },
] as const;

const COMMANDS = { open: "optimus council", history: "optimus council ls --all", healing: "optimus council status" };

const PAUSE: Action = {
  label: "Pause automatic actions",
  icon: "pause",
  needs: ["environments:admin"],
  dialog: <p>This will stop all automatic actions in every project until you resume them. Failed actions will not be undone either. Recommendations and autoscaling will continue.</p>,
  request: () => ({ path: "/v1/council:pause", cli: "optimus council pause" }),
  success: "Automatic actions paused.",
};

const RESUME: Action = {
  label: "Resume automatic actions",
  icon: "play",
  needs: ["environments:admin"],
  dialog: <p>The Council will again apply the actions that an environment has set to Auto, including those that are open now.</p>,
  request: () => ({ path: "/v1/council:resume", cli: "optimus council resume" }),
  success: "Automatic actions resumed.",
};

/** Deliberating requires the `scale` permission in any one project or environment. */
function useRunAction(): Action {
  const me = useMe();
  const roles = useGet<Page<Role>>("/v1/roles").data?.items ?? [];
  return {
    label: "Run Council",
    icon: "council",
    needs: ["scale", me?.roles.find((held) => may(me, roles, ["scale", held]))],
    request: () => ({ path: "/v1/council:run", cli: "optimus council run" }),
    success: "Recommendations are up to date.",
  };
}

export function CouncilPage() {
  const { id } = useSearch({ from: "/shell/council" });
  return id ? <RecommendationPage id={id} /> : <Council />;
}

function Council() {
  const tab = selectedOption(TABS, useSearch({ from: "/shell/council" }).tab);
  const setSearch = useSetSearch();
  const scope = useScope();
  const pausedSince = useGet<CouncilStatus>("/v1/council").data?.paused_since;
  const toggle = pausedSince ? RESUME : PAUSE;
  const narrow = useIsNarrow();
  const empty = (
    <EmptyState icon="council" title="No open recommendations">
      The Council deliberates every 5 minutes, and every 30 seconds on a failing workload. Right-sizing needs a day of metrics.
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Council" description="Six minds propose changes from metrics, diagnoses and specs, and vote on each." primary={useRunAction()} actions={[narrow && toggle]} cli={COMMANDS[tab]}>
        {!narrow && <ActionButton action={toggle} />}
      </PageHeader>
      {pausedSince && (
        <Banner tone="warn" title="Automatic actions are paused" className="mb-4">
          They were paused <Time at={pausedSince} />, in every project. You can still apply recommendations manually.
        </Banner>
      )}
      <Tabs label="Council" options={TABS} value={tab} onChange={(next) => setSearch({ tab: next, status: undefined })}>
        {tab === "open" && <OpenRecommendations scope={scope} empty={empty} />}
        {tab === "history" && <History />}
        {tab === "healing" && <Healing />}
      </Tabs>
    </>
  );
}

function RecommendationPage({ id }: { id: string }) {
  const isValid = /^\d{1,15}$/.test(id);
  const query = useGet<Recommendation>(isValid ? recommendationPath(id) : undefined);
  const viewAll = (
    <Link to="/council" className={buttonClass()}>
      View all recommendations
    </Link>
  );
  return (
    <>
      <PageHeader title={`Recommendation ${id}`} breadcrumb={[{ label: "Council", link: { to: "/council" } }]} cli={isValid ? `optimus council show ${id}` : undefined} />
      {!isValid || isMissing(query.error) ? (
        <Card>
          <EmptyState icon="council" title="Recommendation not found" action={viewAll}>
            It has expired, its workload or node was removed, or it is not visible to you.
          </EmptyState>
        </Card>
      ) : (
        <Loaded of={query}>{(recommendation) => <RecommendationCard recommendation={recommendation} />}</Loaded>
      )}
    </>
  );
}
