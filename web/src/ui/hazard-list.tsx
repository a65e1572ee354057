import type { Hazard } from "../api/types";
import { Code, Message } from "./code";

/** Summaries and evidence quote commit messages and file names, so they are shown verbatim. */
export function HazardList({ hazards }: { hazards: Hazard[] }) {
  return (
    <ul aria-label="Hazards" className="space-y-3 wrap-anywhere">
      {hazards.map(({ name, summary, evidence = [], remedy }, index) => (
        <li key={index} className="space-y-1">
          <p>
            <Code>{name}</Code> <bdi>{summary}</bdi>
          </p>
          {evidence.length > 0 && <pre className="text-xs leading-5 whitespace-pre-wrap">{evidence.join("\n")}</pre>}
          <p className="text-sm">
            <span className="text-soft">Next step:</span> <Message>{remedy}</Message>
          </p>
        </li>
      ))}
    </ul>
  );
}
