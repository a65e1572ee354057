import { type LinkOptions, useNavigate } from "@tanstack/react-router";
import { useDeferredValue, useState } from "react";
import { flushSync } from "react-dom";
import { address } from "../api/client";
import { useMay, useMe } from "../api/me";
import type { Deployment, Node, Page, Workload } from "../api/types";
import { needsDeploy } from "../features/new/sources";
import { NOT_PIPELINE_JOB } from "../features/pipelines/runs";
import { workloadLink } from "../features/workloads/links";
import { all as allOf, among, has } from "../lib/filter";
import { statusLabel } from "../lib/phases";
import { Combobox, type ComboboxOption } from "../ui/combobox";
import { Modal } from "../ui/dialog";
import { useGet } from "../ui/query";
import { isHidden, isNewForm, KEYWORDS, SECTIONS, SUBPAGES, sectionOf } from "./navigation";

const MAX_RESULTS = 12;
const MAX_DEPLOYMENTS = 5;

/** Returns the enabled actions of the current page. */
function pageActions(): ComboboxOption[] {
  const elements = [...document.querySelectorAll<HTMLElement>("main [data-action]:not([aria-disabled], td *)")];
  return elements.map((element) => ({ label: element.dataset.action ?? "", detail: "Action", icon: "arrow", onSelect: () => element.click() }));
}

export function CommandPalette({ commands, onClose }: { commands: ComboboxOption[]; onClose: () => void }) {
  const navigate = useNavigate();
  const [text, setText] = useState("");
  const [actions] = useState(pageActions);
  const search = useDeferredValue(text.trim());
  const filter = among(["project", "environment", "workload"], search.replaceAll("/", " "));
  const workloads = useGet<Page<Workload>>("/v1/workloads", { page_size: MAX_RESULTS, fields: "project,environment,workload,spec.kind", filter: allOf(filter, NOT_PIPELINE_JOB) }).data?.items ?? [];
  const nodes = useGet<Page<Node>>(useMay(["nodes"]) ? "/v1/nodes" : undefined, { page_size: MAX_RESULTS, fields: "name", filter: has("name", search) }).data?.items ?? [];
  const deployments = useGet<Page<Deployment>>(filter && "/v1/deployments", { page_size: MAX_DEPLOYMENTS, fields: "id,project,environment,workload,release", filter }).data?.items ?? [];
  const me = useMe();
  const mayDeploy = useMay(needsDeploy());
  const isOffered = ({ to }: { to: string }) => {
    if (isNewForm(to) || to === "/deploy") return mayDeploy;
    const section = sectionOf(to);
    return !section || !isHidden(section, me);
  };
  const go = (link: LinkOptions) => () => void navigate(link);
  const all: ComboboxOption[] = [
    ...SECTIONS.filter(isOffered).map(({ label, icon, to }) => ({ label, icon, detail: "Page", onSelect: go({ to }) })),
    ...workloads.map((workload) => ({ label: address(workload), icon: "services" as const, detail: statusLabel(workload.spec.kind), onSelect: go(workloadLink(workload)) })),
    ...nodes.map(({ name }) => ({ label: name, icon: "nodes" as const, detail: "Node", onSelect: go({ to: "/nodes/$node", params: { node: name } }) })),
    ...SUBPAGES.filter(isOffered).map(({ label, to, tab }) => ({ label, icon: "right" as const, detail: "Page", onSelect: go({ to, search: { tab } }) })),
    ...deployments.map((deployment) => ({ label: `${address(deployment)}, release ${deployment.release}`, icon: "deployments" as const, detail: "Deployment", onSelect: go({ to: "/deployments/$id", params: { id: deployment.id } }) })),
    ...actions,
    ...commands,
  ];
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  const describe = ({ label, detail }: ComboboxOption) => `${label} ${detail} ${KEYWORDS[label] ?? ""}`.toLowerCase();
  const options = all
    .filter((option) => words.every((word) => describe(option).includes(word)))
    .filter((option, index, matches) => matches.findIndex((other) => describe(other) === describe(option)) === index)
    .slice(0, MAX_RESULTS)
    .map((option) => ({
      ...option,
      onSelect: () => {
        // The palette must release focus before the option opens another dialog.
        flushSync(onClose);
        option.onSelect();
      },
    }));
  return (
    <Modal aria-label="Command palette" closedby="any" onClose={onClose} className="mx-auto mt-[12vh] w-xl max-w-[calc(100vw-1.5rem)] rounded-xl border border-line bg-raised shadow-overlay motion-safe:animate-enter">
      <Combobox label="Search pages, services, nodes and actions" text={text} onTextChange={setText} options={options} />
    </Modal>
  );
}
