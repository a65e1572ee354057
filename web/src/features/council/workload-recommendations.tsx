import type { Workload } from "../../api/types";
import { Banner } from "../../ui/banner";
import { EmptyState } from "../../ui/empty-state";
import { Loaded } from "../../ui/query";
import { ForecastCard } from "./forecasts";
import { OpenRecommendations } from "./open-recommendations";
import { loadText } from "./outlook";
import { SizingCard, useOutlook } from "./right-sizing";

/** The Recommendations tab of the service page. */
export function WorkloadRecommendations({ workload }: { workload: Workload }) {
  return (
    <>
      <OpenRecommendations scope={workload} empty={<EmptyState title="No open recommendations" />} />
      <Loaded of={useOutlook(workload)}>
        {({ cpu, memory, forecasts, unusual_load: load }) => (
          <>
            {load && (
              <Banner tone="warn" title="Unusual load">
                The load is {loadText(load.metric, load.value)}. At this time of day it is usually {loadText(load.metric, load.expected)}.
              </Banner>
            )}
            <div className="grid grid-cols-1 gap-4 lg:grid-cols-2">
              {cpu && <SizingCard workload={workload} resource="cpu" sizing={cpu} />}
              {memory && <SizingCard workload={workload} resource="memory" sizing={memory} />}
            </div>
            <ForecastCard forecasts={forecasts} />
          </>
        )}
      </Loaded>
    </>
  );
}
