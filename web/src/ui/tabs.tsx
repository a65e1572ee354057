import { type KeyboardEvent, type ReactNode, useEffect, useId, useRef } from "react";

export interface Option<T extends string> {
  value: T;
  label: string;
  count?: number;
}

/** Returns the option that a URL parameter names, or the first option. */
export function selectedOption<T extends string>(options: readonly [Option<T>, ...Option<T>[]], value?: string): T {
  return (options.find((option) => option.value.toLowerCase() === value?.toLowerCase()) ?? options[0]).value;
}

interface ChoiceProps<T extends string> {
  /** The accessible name of the group. */
  label: string;
  options: readonly Option<T>[];
  value: T;
  onChange: (value: T) => void;
}

function Count({ value }: { value?: number }) {
  return value === undefined ? null : <span className="ml-1.5 rounded-full bg-idle-soft px-1.5 text-xs font-medium text-soft">{value.toLocaleString("en")}</span>;
}

/** Tabs, with the content of the selected tab as children. */
export function Tabs<T extends string>({ label, options, value, onChange, children }: ChoiceProps<T> & { children?: ReactNode }) {
  const id = useId();
  const list = useRef<HTMLDivElement>(null);
  const index = options.findIndex((option) => option.value === value);
  // On a narrow screen, the selected tab may be outside the visible area. It moves when the window is resized or the font loads.
  useEffect(() => {
    const strip = list.current;
    const tab = strip?.children[index];
    if (!strip || !(tab instanceof HTMLElement)) return;
    const observer = new ResizeObserver(() => strip.scrollTo({ left: tab.offsetLeft - (strip.clientWidth - tab.offsetWidth) / 2 }));
    for (const element of [strip, ...strip.children]) observer.observe(element);
    return () => observer.disconnect();
  }, [index]);
  const onKeyDown = (event: KeyboardEvent) => {
    const target = { ArrowRight: (index + 1) % options.length, ArrowLeft: index - 1, Home: 0, End: -1 }[event.key];
    const next = target === undefined ? undefined : options.at(target);
    if (!next) return;
    event.preventDefault();
    list.current?.querySelectorAll("button")[options.indexOf(next)]?.focus();
    onChange(next.value);
  };
  return (
    <div className="min-w-0">
      <div ref={list} role="tablist" aria-label={label} onKeyDown={onKeyDown} className="scroll-fade relative mb-4 flex overflow-x-auto shadow-[inset_0_-1px_var(--line)]">
        {options.map((option, at) => (
          <button
            key={option.value}
            id={`${id}-${at}`}
            type="button"
            role="tab"
            aria-selected={at === index}
            tabIndex={at === index ? 0 : -1}
            onClick={() => onChange(option.value)}
            className="min-h-10 border-b-2 border-transparent px-3 font-medium whitespace-nowrap text-soft -outline-offset-2 hover:text-text aria-selected:border-accent-fill aria-selected:text-text"
          >
            {option.label}
            <Count value={option.count} />
          </button>
        ))}
      </div>
      {children && (
        <div role="tabpanel" aria-labelledby={`${id}-${index}`} className="space-y-4">
          {children}
        </div>
      )}
    </div>
  );
}

/** Selects one of a few values, such as a filter or a view mode. */
export function SegmentedControl<T extends string>({ label, options, value, onChange }: ChoiceProps<T>) {
  return (
    <fieldset aria-label={label} className="inline-flex max-w-full min-w-0 overflow-x-auto rounded-md bg-idle-soft p-0.5">
      {options.map((option) => (
        <button
          key={option.value}
          type="button"
          aria-pressed={option.value === value}
          onClick={() => onChange(option.value)}
          className="min-h-7 rounded-[5px] border border-transparent px-2 text-sm font-medium whitespace-nowrap text-soft -outline-offset-2 hover:text-text aria-pressed:border-line-strong aria-pressed:bg-card aria-pressed:text-text aria-pressed:shadow-card sm:px-2.5"
        >
          {option.label}
          <Count value={option.count} />
        </button>
      ))}
    </fieldset>
  );
}
