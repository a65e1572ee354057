import { address, optimus } from "../../api/client";
import { dryRun } from "../../api/dry-run";
import type { ActionResponse, Key, RollbackRequest, Workload } from "../../api/types";
import type { Action } from "../../ui/action";
import { formText } from "../../ui/form";
import type { ReleaseSummary } from "../releases/releases";
import { RollbackForm, rollbackPath } from "./form";
import { planDigest, rollbackPlan } from "./plan";

type Target = Key & Pick<Workload, "release">;

/** Rolls back one workload. Without `to`, the server chooses the release. */
export function rollbackAction(workload: Target, to?: number): Action {
  return {
    ...rollback(workload),
    label: "Roll back",
    // Release 1 is also current after an automatic rollback, and then there is no earlier release.
    hidden: to === undefined && workload.release <= 1,
    dialog: <RollbackForm workload={workload} initial={{ to }} />,
  };
}

/** Rolls back every workload of the deploy that built `release`, which must be the current one. */
export function rollbackDeployAction(workload: Target, release?: ReleaseSummary): Action {
  return {
    ...rollback(workload),
    label: "Roll back whole deploy",
    submitLabel: "Roll back",
    hidden: !release?.deployed_with?.length || workload.release <= 1,
    dialog: <RollbackForm workload={workload} initial={{ whole_deploy: true }} />,
  };
}

function rollback(workload: Key): Omit<Action, "label"> {
  const name = address(workload);
  const path = rollbackPath(workload);
  const requested = (form: FormData): RollbackRequest => JSON.parse(formText(form, "request"));
  return {
    icon: "rollback",
    title: `Roll back ${name}`,
    size: "lg",
    needs: ["deploy", workload],
    // A deploy or a change of settings since the preview would be undone unseen.
    precheck: async (form) => {
      const { response } = await dryRun<RollbackRequest, ActionResponse>(path, requested(form));
      if (planDigest(rollbackPlan(workload, response)) !== formText(form, "digest")) throw new Error("Nothing was rolled back, because the preview was outdated. Review the new preview.");
    },
    request: (form) => {
      const body = { ...requested(form), reason: formText(form, "reason") || undefined };
      return { path, body, cli: optimus("rollback", name, ["--to", body.to], body.code_only && "--code-only", body.whole_deploy && "--all", ["--reason", body.reason]) };
    },
    success: `Rolling back ${name}.`,
  };
}
