/** Which project and environment a list is of; it stands in the address. */
import { useState } from "react";
import type { Environment, Page } from "../api/types";
import type { Scope as ListSearch } from "../app/scope";
import { useGet } from "./query";

/** One page of environments is enough to offer names; others can be typed. */
const LOOKED_AT = 200;

export function Scope({ of, to }: { of: ListSearch; to: (search: ListSearch) => void }) {
  const text = [of.project, of.environment].filter(Boolean).join("/");
  const environments = useGet<Page<Environment>>("/v1/envs", { page_size: LOOKED_AT, fields: "project,name" }).data?.items ?? [];
  const known = [...new Set(environments.flatMap((e) => [e.project, `${e.project}/${e.name}`]))].sort();
  return <Input key={text} text={text} known={known} to={to} />;
}

function Input({ text, known, to }: { text: string; known: string[]; to: (search: ListSearch) => void }) {
  const [value, setValue] = useState(text);
  const go = (next: string) => {
    const [project, environment] = next.trim().split("/");
    if (next.trim() !== text) to({ project: project || undefined, environment: environment || undefined });
  };
  return (
    <form
      role="search"
      className="max-sm:w-full"
      onSubmit={(event) => {
        event.preventDefault();
        go(value);
      }}
    >
      <input
        type="search"
        list="scopes"
        aria-label="Only this project or project/environment"
        placeholder="All projects (/)"
        data-slash
        value={value}
        onChange={(event) => {
          setValue(event.target.value);
          // Chosen from the list, or emptied: nothing else will be typed.
          if (event.target.value === "" || known.includes(event.target.value)) go(event.target.value);
        }}
        onBlur={() => go(value)}
        className="field sm:w-52!"
      />
      <datalist id="scopes">
        {known.map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </form>
  );
}
