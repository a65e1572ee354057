import type { ReactNode } from "react";
import { type Needs, useDenied, useMay } from "../api/me";
import { Banner } from "./banner";
import { Card } from "./card";
import { EmptyState } from "./empty-state";
import { PreventSubmit } from "./prevent-submit";
import { Skeleton } from "./skeleton";

/** Renders its children only for users with a cluster-wide permission, so that others send no request that will be denied. */
export function Permitted({ permission, what = "this tab", children }: { permission: string; what?: string; children?: ReactNode }) {
  const denied = useDenied([permission]);
  if (useMay([permission])) return children;
  return (
    <Card flush>
      {denied ? (
        <EmptyState icon="shield" title={`You cannot view ${what}`}>
          {denied} for the whole cluster.
        </EmptyState>
      ) : (
        <Skeleton />
      )}
    </Card>
  );
}

/** Blocks a form, and names the missing permission, if the user cannot act in the scope that they have entered. */
export function RequirePermission({ needs }: { needs: Needs }) {
  const denied = useDenied(needs);
  if (!denied) return null;
  return (
    <Banner tone="warn" role="status">
      {denied}.
      <PreventSubmit reason={denied} />
    </Banner>
  );
}
