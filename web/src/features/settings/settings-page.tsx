import { useSearch } from "@tanstack/react-router";
import { useSetSearch } from "../../app/scope";
import { PageHeader } from "../../ui/page-header";
import { selectedOption, Tabs } from "../../ui/tabs";
import { joinAction } from "../nodes/join-tokens";
import { GitHosts, saveGitHostAction } from "../pipelines/git-hosts";
import { addSourceAction, TemplateSources } from "../templates/sources";
import { ApiRequests } from "./api-requests";
import { ClusterSettings } from "./cluster";
import { KeySettings } from "./keys";
import { OtlpCard } from "./otlp-card";
import { Rebalancing } from "./rebalancing";
import { Webhooks, webhookAction } from "./webhooks";

const TABS = [
  { value: "cluster", label: "Cluster" },
  { value: "keys", label: "Certificates and keys" },
  { value: "webhooks", label: "Webhooks" },
  { value: "git", label: "Git hosts" },
  { value: "templates", label: "Template sources" },
  { value: "rebalancing", label: "Rebalancing" },
  { value: "requests", label: "API requests" },
] as const;

export function SettingsPage() {
  const tab = selectedOption(TABS, useSearch({ from: "/shell/settings" }).tab);
  const setSearch = useSetSearch();
  return (
    <>
      <PageHeader title="Settings" primary={tab === "cluster" ? joinAction("server") : tab === "templates" ? addSourceAction() : tab === "git" ? saveGitHostAction() : tab === "webhooks" && webhookAction()} cli={tab === "webhooks" ? "optimus webhooks" : tab === "templates" ? "optimus template source ls" : tab === "git" ? "optimus repo token ls" : "optimus cluster"} />
      <Tabs label="Settings" options={TABS} value={tab} onChange={(next) => setSearch({ tab: next })}>
        {tab === "cluster" && <ClusterSettings />}
        {tab === "cluster" && <OtlpCard />}
        {tab === "keys" && <KeySettings />}
        {tab === "webhooks" && <Webhooks />}
        {tab === "git" && <GitHosts />}
        {tab === "templates" && <TemplateSources />}
        {tab === "rebalancing" && <Rebalancing />}
        {tab === "requests" && <ApiRequests />}
      </Tabs>
    </>
  );
}
