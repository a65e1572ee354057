/** Keeps a form from overwriting a secret that was written after the form opened. */
import { useState } from "react";
import type { Call } from "../../api/client";
import type { Page, Secret } from "../../api/types";
import { Banner } from "../../ui/banner";
import { Button } from "../../ui/button";
import { useGet } from "../../ui/query";

const MAX_SECRETS = 500;

export type Precondition = Pick<Call, "ifMatch" | "createOnly">;
type Environment = Pick<Secret, "project" | "environment">;

export const useSecretList = ({ project, environment }: Environment, filter?: string) => useGet<Page<Secret>>("/v1/secrets", { project, environment, filter, page_size: MAX_SECRETS });

const find = (page: Page<Secret> | undefined, name: string) => page?.items.find((secret) => secret.name === name);

/** Returns the precondition for writing each of `names`, and a warning about those that have changed. The server makes the final check. */
export function useWriteGuard(environment: Environment, names: string[], filter?: string) {
  const list = useSecretList(environment, filter);
  const [seen, setSeen] = useState<Page<Secret>>();
  if (!seen && list.isFetchedAfterMount && list.isSuccess) setSeen(list.data);
  const precondition = (name: string): Precondition => {
    const secret = find(seen, name);
    return secret ? { ifMatch: secret.etag ?? undefined } : { createOnly: !seen?.next_page_token };
  };
  const changed = seen ? names.filter((name) => find(seen, name)?.etag !== find(list.data, name)?.etag) : [];
  const warning = changed.length > 0 && (
    <Banner tone="warn" role="alert" title={`${changed.join(", ")} changed after you opened this form`} actions={<Button onClick={() => setSeen(list.data)}>Allow overwrite</Button>}>
      Your value will not replace the newer one unless you allow it.
    </Banner>
  );
  const blocked = names.length > 0 && !seen && "The stored secrets have not loaded";
  return { precondition, warning, blocked };
}

export type WriteGuard = ReturnType<typeof useWriteGuard>;

/** The server alone writes and deletes the other secrets, such as the passwords of databases. */
export const isUserSecret = ({ name }: { name: string }) => !name.startsWith("OPTIMUS_");
