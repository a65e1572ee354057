import { Link, useSearch } from "@tanstack/react-router";
import type { AppTemplate, Page } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { type Action, ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card, Toolbar } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { NEW_BREADCRUMB } from "../new/sources";

const PAGE_SIZE = 120;
const TAGS_SHOWN = 4;
const MANAGE_SOURCES: Action = { label: "Manage sources", icon: "settings", needs: ["admin"], link: { to: "/settings", search: { tab: "templates" } } };

export function TemplatesPage() {
  const { find } = useSearch({ from: "/shell/new/template" });
  const setSearch = useSetSearch();
  const query = useGet<Page<AppTemplate>>("/v1/templates", { search: find, page_size: PAGE_SIZE });
  return (
    <>
      <PageHeader title="Templates" breadcrumb={NEW_BREADCRUMB} description="Install an application from the cluster's template sources." cli="optimus template search">
        <ActionButton action={MANAGE_SOURCES} />
      </PageHeader>
      <Toolbar>
        <SearchInput label="Search templates" value={find} onChange={(next) => setSearch({ find: next }, true)} />
      </Toolbar>
      <Loaded of={query} lines={6}>
        {({ items, next_page_token }) => (
          <>
            {items.length === 0 && (
              <Card>
                <EmptyState icon="search" title={find ? "No matching templates" : "No templates yet"}>
                  An administrator can add a git repository in Coolify's or Dokploy's layout as a source.
                </EmptyState>
              </Card>
            )}
            <ul className="grid grid-cols-1 gap-4 md:grid-cols-2 xl:grid-cols-3">
              {items.map(({ id, name, source, description, tags }) => (
                <li key={id} className="relative flex min-w-0 flex-col gap-2 rounded-lg border border-line bg-card p-4 shadow-card wrap-anywhere hover:border-accent">
                  <div className="flex items-baseline justify-between gap-2">
                    <Link to="/new/compose" search={{ template: id }} className="font-semibold after:absolute after:inset-0">
                      {name}
                    </Link>
                    <span className="text-xs text-soft">{source}</span>
                  </div>
                  <p className="line-clamp-2 text-sm text-soft">{description}</p>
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
