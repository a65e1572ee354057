import { Link } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Key, Page, Release, Secret, SpecChange } from "../../api/types";
import { valueOf as fieldValue } from "../../lib/diff";
import { any, is } from "../../lib/filter";
import { count } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { Code, CodeBlock } from "../../ui/code";
import { Disclosure } from "../../ui/form";
import { useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { Commit } from "../deployments/commit";
import { VerdictDetails } from "../releases/verdict";
import { workloadLink } from "../workloads/links";

/** A filter can have at most 50 terms. */
const MAX_SECRETS = 40;

/** Lists the fields that were changed after the project file was deployed, for example by scaling. */
export function DriftBanner({ workload, drift }: { workload: Key; drift: SpecChange[] }) {
  return (
    <Banner tone="warn" title={`${count(drift.length, "field differs", "fields differ")} from the project file`} actions={<ActionButton action={{ label: "Open settings", link: workloadLink(workload, { tab: "settings" }) }} />}>
      <p className="text-soft">The next deployment of the file will restore its values. Changes made on the Settings tab are kept.</p>
      <ul aria-label="Configuration drift" className="mt-1.5 space-y-1">
        {drift.map(({ field, from, to }) => (
          <li key={field}>
            <Code>{field === "copies" ? "replicas" : field}</Code> is {fieldValue(field, to)} <span className="text-soft">(file: {fieldValue(field, from)})</span>
          </li>
        ))}
      </ul>
    </Banner>
  );
}

export function ReleaseCard({ release }: { release: Release }) {
  return (
    <Card title={`Release ${release.number}`} actions={release.current && <Tag tone="good">Current</Tag>}>
      <div className="space-y-4">
        <DescriptionList
          items={[
            ["Environment", release.environment],
            ["Verdict", release.verdict && <VerdictDetails verdict={release.verdict} />],
            ["Deployed with", release.deployed_with?.join(", ")],
            ["Commit", release.commit && <Commit commit={release.commit} />],
            ["Created", <Time key="created" at={release.created_at} />],
            ["Active replicas", release.replicas],
            ["Drift", release.drift && (release.drift.length === 0 ? "None" : count(release.drift.length, "field", "fields"))],
          ]}
        />
        <Secrets release={release} />
        <Disclosure summary="Full specification">
          <CodeBlock label="specification">{JSON.stringify(release.spec, null, 2)}</CodeBlock>
        </Disclosure>
        <CodeBlock>{`optimus releases ${address(release)} ${release.number}`}</CodeBlock>
      </div>
    </Card>
  );
}

function Secrets({ release: { project, environment, workload, secrets } }: { release: Release }) {
  const used = Object.entries(secrets ?? {});
  const filter = any(...used.slice(0, MAX_SECRETS).map(([name]) => is("name", name)));
  const stored = useGet<Page<Secret>>(filter && "/v1/secrets", { project, environment, page_size: MAX_SECRETS, filter }).data?.items;
  if (used.length === 0) return null;
  return (
    <div className="text-sm">
      <div className="mb-1.5 flex justify-between gap-2">
        <h3 className="font-semibold">Secrets</h3>
        <Link to="/secrets" search={{ project, environment }} className="link">
          Manage secrets
        </Link>
      </div>
      <ul className="space-y-1.5">
        {used.map(([name, version]) => {
          const secret = stored?.find((candidate) => candidate.name === name);
          const others = (secret?.readers ?? []).map((reader) => reader.workload).filter((reader) => reader !== workload);
          return (
            <li key={name} className="break-words">
              <Code>{name}</Code> version {version}
              {secret && secret.version !== version && <span className="block text-warn">Restart to use version {secret.version}.</span>}
              {others.length > 0 && <span className="block text-soft">Also used by {others.join(", ")}.</span>}
            </li>
          );
        })}
      </ul>
    </div>
  );
}
