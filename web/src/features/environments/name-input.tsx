import { type ComponentProps, useId } from "react";
import type { Environment, Page } from "../../api/types";
import { Input } from "../../ui/form";
import { useGet } from "../../ui/query";

export const useEnvironmentNames = () => useGet<Page<Pick<Environment, "project" | "name">>>("/v1/envs", { page_size: 500, fields: "project,name" }).data;

/** Offers the existing projects, or the environments of the project `within`. A new name can still be typed. */
export function ScopeInput({ within, ...rest }: ComponentProps<"input"> & { within?: string }) {
  const id = useId();
  const environments = useEnvironmentNames()?.items ?? [];
  const names = within === undefined ? environments.map(({ project }) => project) : environments.filter(({ project }) => !within || project === within).map(({ name }) => name);
  return (
    <>
      <Input {...rest} list={id} />
      <datalist id={id}>
        {[...new Set(names)].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </>
  );
}
