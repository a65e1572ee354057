import { type FormEvent, useEffect, useId, useState } from "react";
import { Button } from "../../ui/button";
import { Code } from "../../ui/code";
import { Dialog } from "../../ui/dialog";
import { Input } from "../../ui/form";
import { Icon } from "../../ui/icons";

const SYNTAX = [
  ["timeout", "Lines that contain the word, in any case"],
  ['"connection reset"', "Lines that contain the phrase"],
  ["/5\\d\\d/", "Lines that match the regular expression"],
  ["timeout OR refused", "Lines that match either term"],
  ["-healthz", "Lines that do not match the term"],
  ["@user:42", "A field of a JSON, logfmt or access log line"],
  ["@path:/api/*", "A field with a wildcard"],
  ["@duration_ms:>500", "A numeric field; also >=, < and <="],
  ["@status:5xx", "Requests with a status from 500 to 599"],
  ["@level:warn", "Warnings and worse"],
] as const;

/** The search box. It searches on Enter, because a half-typed query is often invalid and a search can read gigabytes. */
export function LogSearch({ query = "", error, onChange }: { query?: string; error?: string; onChange: (query?: string) => void }) {
  const errorId = useId();
  const [text, setText] = useState(query);
  const [showHelp, setShowHelp] = useState(false);
  useEffect(() => setText(query), [query]);
  const submit = (event: FormEvent) => {
    event.preventDefault();
    onChange(text.trim() || undefined);
  };
  const type = (value: string) => {
    setText(value);
    if (!value && query) onChange(undefined);
  };
  return (
    <>
      <search className="min-w-0 flex-1">
        <form onSubmit={submit} className="relative">
          <Icon name="search" className="pointer-events-none absolute top-2 left-2.5 size-4 text-soft max-md:hidden" />
          <Input type="search" enterKeyHint="search" data-slash aria-label="Search logs" placeholder="Search logs" aria-invalid={!!error} aria-describedby={error && errorId} value={text} onChange={(event) => type(event.target.value)} className="pr-9! text-sm md:pl-8!" />
          <Button variant="ghost" size="sm" icon="info" aria-label="Search syntax" className="absolute top-0.5 right-0.5" onClick={() => setShowHelp(true)} />
        </form>
      </search>
      {error && (
        <p id={errorId} role="alert" className="order-last basis-full text-sm whitespace-pre-wrap text-bad wrap-anywhere first-letter:uppercase">
          {error}
        </p>
      )}
      {showHelp && (
        <Dialog title="Search syntax" onClose={() => setShowHelp(false)}>
          <p>Press Enter to search. A line must match every term.</p>
          <dl className="grid grid-cols-[auto_minmax(0,1fr)] gap-x-4 gap-y-2 text-sm">
            {SYNTAX.map(([example, meaning]) => (
              <div key={example} className="contents">
                <dt className="whitespace-nowrap">
                  <Code>{example}</Code>
                </dt>
                <dd>{meaning}</dd>
              </div>
            ))}
          </dl>
          <p className="text-sm text-soft">Requests have the fields client, method, host, path, status, duration_ms, replica, request_id and release.</p>
        </Dialog>
      )}
    </>
  );
}
