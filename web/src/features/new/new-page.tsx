import { Link } from "@tanstack/react-router";
import { Icon } from "../../ui/icons";
import { PageHeader } from "../../ui/page-header";
import { SOURCES } from "./sources";

export function NewPage() {
  return (
    <>
      <PageHeader title="New" description="Choose what to deploy." />
      <ul className="grid max-w-5xl grid-cols-1 gap-4 md:grid-cols-2 xl:grid-cols-3">
        {SOURCES.map(({ label, description, icon, link }) => (
          <li key={label} className="relative flex gap-3 rounded-lg border border-line bg-card p-5 shadow-card hover:border-accent md:flex-col">
            <span className="grid size-10 shrink-0 place-content-center rounded-md bg-accent-soft text-accent">
              <Icon name={icon} className="size-5" />
            </span>
            <div>
              <Link {...link} className="font-semibold after:absolute after:inset-0">
                {label}
              </Link>
              <p className="mt-1 text-sm text-soft">{description}</p>
            </div>
          </li>
        ))}
      </ul>
    </>
  );
}
