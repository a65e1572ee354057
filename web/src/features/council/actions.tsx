/** The actions on a recommendation. */
import { optimus } from "../../api/client";
import type { Needs } from "../../api/me";
import type { Recommendation } from "../../api/types";
import type { Action } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Message } from "../../ui/code";
import { Field, formText, Input, optionalText, Select } from "../../ui/form";
import { Change, Objections } from "./parts";
import { recommendationPath } from "./recommendations";

const MAX_REASON = 500;
const SNOOZE_TIMES = { "1h": "1 hour", "1d": "1 day", "3d": "3 days", "7d": "1 week", "30d": "30 days" };

/** Snoozing and dismissing require the same permission as applying. */
const needsOf = ({ workload, action }: Recommendation): Needs => (workload ? [action && "roll_back" in action ? "deploy" : "scale", workload] : ["nodes:admin"]);

const isPending = ({ status }: Recommendation) => status === "open" || status === "snoozed";

/** Applies a recommendation. A vetoed one requires an override, with a reason and the `approve` permission. */
export function applyAction(recommendation: Recommendation): Action {
  const { id, revision, subject, workload, verdict, votes, prediction, project_update } = recommendation;
  const vetoed = verdict === "vetoed";
  return {
    label: vetoed ? "Override veto" : "Apply change",
    submitLabel: vetoed ? "Override and apply" : undefined,
    title: `${vetoed ? "Override the veto of" : "Apply"} recommendation ${id}`,
    danger: vetoed,
    hidden: !recommendation.action || !isPending(recommendation),
    needsAll: vetoed ? [needsOf(recommendation), ["approve", workload ?? undefined]] : [needsOf(recommendation)],
    dialog: (
      <>
        {verdict !== "recommended" && (
          <Banner tone={vetoed ? "bad" : "warn"} title={vetoed ? "The Council vetoed this change" : "The Council is divided"}>
            <Objections votes={votes} stance={vetoed ? "veto" : "against"} />
          </Banner>
        )}
        <p>This will deploy the following change to {subject}.</p>
        <Change recommendation={recommendation} />
        <p>
          Predicted outcome: <Message>{prediction}</Message>
        </p>
        <p className="text-soft">{project_update}</p>
        {vetoed && (
          <Field label="Reason for the override" hint="The recommendation and the event log will record it.">
            <Input name="reason" required maxLength={MAX_REASON} pattern=".*\S.*" />
          </Field>
        )}
      </>
    ),
    request: (form) => {
      const reason = optionalText(form, "reason");
      return { path: `${recommendationPath(id)}:${vetoed ? "override" : "apply"}`, body: { revision, reason }, cli: optimus("council", "apply", id, vetoed && ["--override", reason ?? "REASON"]) };
    },
    success: `Applying recommendation ${id}.`,
  };
}

const snoozeRequest = (id: number, duration: string) => ({ path: `${recommendationPath(id)}:snooze`, body: { duration }, cli: optimus("council", "snooze", id, ["--for", duration]) });

export function snoozeAction(recommendation: Recommendation): Action {
  const { id } = recommendation;
  return {
    label: "Snooze",
    icon: "jobs",
    title: `Snooze recommendation ${id}`,
    hidden: !isPending(recommendation),
    needs: needsOf(recommendation),
    dialog: (
      <Field label="Duration" hint="During this time, the recommendation will be hidden and will not be applied automatically.">
        <Select name="duration" defaultValue="1d">
          {Object.entries(SNOOZE_TIMES).map(([value, label]) => (
            <option key={value} value={value}>
              {label}
            </option>
          ))}
        </Select>
      </Field>
    ),
    request: (form) => snoozeRequest(id, formText(form, "duration")),
    success: `Recommendation ${id} snoozed.`,
  };
}

export function dismissAction(recommendation: Recommendation): Action {
  const { id } = recommendation;
  return {
    label: "Dismiss",
    icon: "close",
    title: `Dismiss recommendation ${id}`,
    hidden: !isPending(recommendation),
    needs: needsOf(recommendation),
    dialog: (
      <>
        <p>This will hide the recommendation for as long as its cause lasts, and for at least 7 days. You can reopen it from the history.</p>
        <Field label="Reason (optional)">
          <Input name="reason" maxLength={MAX_REASON} />
        </Field>
      </>
    ),
    request: (form) => {
      const reason = optionalText(form, "reason");
      return { path: `${recommendationPath(id)}:dismiss`, body: { reason }, cli: optimus("council", "dismiss", id, ["--reason", reason]) };
    },
    success: `Recommendation ${id} dismissed.`,
  };
}

export function reopenAction(recommendation: Recommendation): Action {
  const { id, status } = recommendation;
  return {
    label: "Reopen",
    icon: "restart",
    title: `Reopen recommendation ${id}`,
    hidden: status !== "snoozed" && status !== "dismissed",
    needs: needsOf(recommendation),
    request: () => snoozeRequest(id, "0s"),
    success: `Recommendation ${id} reopened.`,
  };
}
