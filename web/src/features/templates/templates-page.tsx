import { Link, useSearch } from "@tanstack/react-router";
import { useEffect } from "react";
import type { AppTemplate, Page } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { type Action, ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card, Toolbar } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { NEW_BREADCRUMB } from "../new/sources";
import { catalogueActions, useTemplateSources } from "./sources";

const PAGE_SIZE = 120;
const TAGS_SHOWN = 4;
const MANAGE_SOURCES: Action = { label: "Manage sources", icon: "settings", needs: ["admin"], link: { to: "/settings", search: { tab: "templates" } } };

export function TemplatesPage() {
  const { find } = useSearch({ from: "/shell/new/template" });
  const setSearch = useSetSearch();
  const query = useGet<Page<AppTemplate>>("/v1/templates", { search: find, page_size: PAGE_SIZE });
  const sources = useTemplateSources().data?.items;
  const catalogues = sources ? catalogueActions(sources).map((action) => <ActionButton key={action.label} action={action} />) : [];
  const fetchedAt = sources?.map((source) => source.fetched_at).join();
  const { refetch } = query;
  useEffect(() => {
    if (fetchedAt) void refetch();
  }, [fetchedAt, refetch]);
  return (
    <>
      <PageHeader title="Templates" breadcrumb={NEW_BREADCRUMB} description="Install an application from the cluster's template sources." cli="optimus template search">
        {!!query.data?.items.length && catalogues}
        <ActionButton action={MANAGE_SOURCES} />
      </PageHeader>
      <Toolbar>
        <SearchInput label="Search templates" value={find} onChange={(next) => setSearch({ find: next }, true)} />
      </Toolbar>
      {sources
        ?.filter(({ fetching, error }) => fetching || error)
        .map(({ name, fetching, error }) => (
          <div key={name} className="mb-4">
            <Banner tone={fetching ? "busy" : "bad"} role="status" title={fetching ? `Fetching the templates of ${name}` : `Cannot fetch the templates of ${name}`}>
              {!fetching && error}
            </Banner>
          </div>
        ))}
      <Loaded of={query} lines={6}>
        {({ items, next_page_token }) => (
          <>
            {items.length === 0 && (
              <Card>
                <EmptyState icon="search" title={find ? "No matching templates" : "No templates yet"} action={catalogues.length > 0 && catalogues}>
                  An administrator can add Coolify's or Dokploy's catalogue from GitHub, or any git repository in their layout.
                </EmptyState>
              </Card>
            )}
            <ul className="grid grid-cols-1 gap-4 md:grid-cols-2 xl:grid-cols-3">
              {items.map(({ id, name, source, description, tags, needs = [] }) => (
                <li key={id} className="relative flex min-w-0 flex-col gap-2 rounded-lg border border-line bg-card p-4 shadow-card wrap-anywhere hover:border-accent">
                  <div className="flex items-baseline justify-between gap-2">
                    <Link to="/new/compose" search={{ template: id }} className="font-semibold after:absolute after:inset-0">
                      {name}
                    </Link>
                    <span className="text-xs text-soft">{source}</span>
                  </div>
                  <p className="line-clamp-2 text-sm text-soft">{description}</p>
                  {needs.length > 0 && (
                    <p className="line-clamp-3 text-xs text-soft">
                      <Tag tone="warn">Needs a change</Tag> {needs.join(". ")}
                    </p>
                  )}
                  <div className="mt-auto flex flex-wrap gap-1 overflow-hidden">
                    {[...new Set(tags)].slice(0, TAGS_SHOWN).map((tag) => (
                      <Tag key={tag}>{tag}</Tag>
                    ))}
                  </div>
                </li>
              ))}
            </ul>
            {next_page_token && <p className="mt-4 text-sm text-soft">The first {PAGE_SIZE} templates are shown. Search to find the others.</p>}
          </>
        )}
      </Loaded>
    </>
  );
}
