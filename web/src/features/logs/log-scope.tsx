import { Link, useSearch } from "@tanstack/react-router";
import type { ComponentProps } from "react";
import { useSetSearch } from "../../app/scope";
import { type LogParameters, readParameters } from "./log-query";

/** The logs that a page shows before any filter: those of a project, an environment, a workload or one replica. */
export interface LogScope {
  project: string;
  environment?: string;
  workload?: string;
  /** A replica's name or ID. */
  replica?: string;
}

/** Drops malformed parameters. A change also leaves a linked line. */
const merge = (current: LogParameters, patch: LogParameters): LogParameters => ({ ...readParameters(current), around: undefined, ...patch });

/** Returns the page's parameters, and a function that changes some of them in a new history entry. */
export function useLogParameters(): [LogParameters, (patch: LogParameters) => void] {
  const url: LogParameters = useSearch({ strict: false });
  const setSearch = useSetSearch();
  return [readParameters(url), (patch) => setSearch(merge(url, patch), false)];
}

/** Links to the same page with some parameters changed. */
export function LogLink({ patch, ...rest }: Pick<ComponentProps<"a">, "className" | "title" | "children"> & { patch: LogParameters }) {
  return <Link {...rest} to="." search={(current) => ({ ...current, ...merge(current, patch) })} resetScroll={false} activeOptions={{ exact: true }} />;
}
