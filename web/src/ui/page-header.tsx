import { Link, type LinkOptions } from "@tanstack/react-router";
import { type ReactNode, useEffect, useRef } from "react";
import { type Action, ActionButton, type ActionList, ActionMenu } from "./action";
import { Icon } from "./icons";
import { toast } from "./toast";

export interface Crumb {
  label: string;
  link?: LinkOptions;
}

interface PageHeaderProps {
  /** The heading, and the title of the browser tab. */
  title: string;
  /** The ancestors of the page. */
  breadcrumb?: Crumb[];
  /** Badges next to the title. */
  status?: ReactNode;
  description?: ReactNode;
  primary?: Action | false;
  /** The remaining actions, shown in a menu. */
  actions?: ActionList;
  /** The CLI command that shows the same information. */
  cli?: string;
  /** Controls before the primary action, such as a range picker. */
  children?: ReactNode;
}

/** Sets the title of the browser tab. */
export function useDocumentTitle(title: string) {
  useEffect(() => {
    document.title = `${title} · Optimus`;
  }, [title]);
}

const copyCommand = (cli: string) =>
  navigator.clipboard.writeText(cli).then(
    () => toast(`Copied: ${cli}`),
    () => toast(`Could not copy the command: ${cli}`, { error: true }),
  );

export function PageHeader({ title, breadcrumb, status, description, primary, actions = [], cli, children }: PageHeaderProps) {
  const heading = useRef<HTMLHeadingElement>(null);
  // Focusing the heading makes screen readers announce the new page.
  useEffect(() => heading.current?.focus({ preventScroll: true }), []);
  useDocumentTitle(title);
  return (
    <header className="mb-5">
      {breadcrumb && (
        <nav aria-label="Breadcrumb" className="mb-0.5">
          <ol className="flex flex-wrap items-center gap-x-1 text-sm text-soft">
            {breadcrumb.map(({ label, link }, index) => (
              <li key={index} className="flex min-w-0 items-center gap-1">
                {index > 0 && <Icon name="right" className="size-3" />}
                {link ? (
                  <Link {...link} activeOptions={{ exact: true }} className="min-w-6 truncate py-0.5 hover:text-text hover:underline">
                    {label}
                  </Link>
                ) : (
                  <span className="truncate">{label}</span>
                )}
              </li>
            ))}
          </ol>
        </nav>
      )}
      <div className="flex flex-wrap items-center justify-between gap-x-4 gap-y-2">
        <div className="flex min-w-0 flex-wrap items-center gap-x-3 gap-y-1">
          <h1 ref={heading} tabIndex={-1} className="min-w-0 text-xl font-semibold tracking-tight break-words">
            {title}
          </h1>
          {status}
        </div>
        <div className="flex min-w-0 flex-wrap items-center gap-2">
          {children}
          {primary && <ActionButton action={primary} variant="primary" />}
          <ActionMenu label="More actions" inPalette actions={[...actions, !!cli && { label: "Copy CLI command", icon: "terminal", onSelect: () => void copyCommand(cli) }]} />
        </div>
      </div>
      {description && <div className="mt-2 text-soft sm:mt-1">{description}</div>}
    </header>
  );
}
