/** Who looks, and what they may do where: so that a button says so before it is pressed. The API decides all the same. */
import { useShared } from "../ui/query";
import type { Me, Page, Place, Role } from "./types";

/** What an action needs: a permission, and where, unless everywhere. */
export type Needs = [permission: string, at?: Place, options?: NeedsOptions];

interface NeedsOptions {
  /** A role in any part of the scope is enough, because the user chooses the project or environment later. */
  anyPart?: boolean;
}

export const useMe = () => useShared<Me>("/v1/me").data;
const useRoleList = (): Role[] | undefined => useShared<Page<Role>>("/v1/roles").data?.items;

const covers = (held: Place, at?: Place) =>
  !held.project || (held.project === at?.project && (!held.environment || held.environment === at?.environment));

export function may(me: Me, roles: Role[], [permission, at, options]: Needs): boolean {
  const applies = (held: Place) => covers(held, at) || (!!options?.anyPart && covers(at ?? {}, held));
  const grants = (name: string) => roles.find((role) => role.name === name)?.permissions.includes(permission);
  return me.permissions.includes(permission) || me.roles.some((held) => applies(held) && grants(held.role));
}

/** Whether it is known that they may. What would be refused is not even asked for: the audit log has a row of every refusal. */
export function useMay(needs: Needs): boolean {
  const me = useMe();
  const roles = useRoleList();
  return !!me && may(me, roles ?? [], needs);
}

/** Returns the scopes in which the user has a permission, or `undefined` while they load. An empty scope is the whole cluster. */
export function useScopesWith(permission: string): Place[] | undefined {
  const me = useMe();
  const roles = useRoleList();
  if (me?.permissions.includes(permission)) return [{}];
  return roles && me?.roles.filter((held) => may(me, roles, [permission, held])).map(({ project, environment }) => ({ project, environment }));
}

/** Why somebody may not do one of these, or false. While nothing is known, nothing stands against it. */
export function useDenied(...needs: Needs[]): string | false {
  const me = useMe();
  const roles = useRoleList();
  const denied = me && roles && needs.find((one) => !may(me, roles, one));
  if (!denied) return false;
  const [permission, at] = denied;
  const where = at?.project ? ` in ${[at.project, at.environment].filter(Boolean).join("/")}` : "";
  return `Requires the "${permission}" permission${where}`;
}
