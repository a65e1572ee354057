import { createContext, useContext, useLayoutEffect } from "react";

/** Sets the reason why the surrounding action dialog or source form cannot be submitted. */
export const SubmitBlocker = createContext<(reason?: string) => void>(() => {});

/** Disables the dialog's submit button while it is mounted. A dialog shows at most one at a time. */
export function PreventSubmit({ reason }: { reason: string }) {
  const block = useContext(SubmitBlocker);
  useLayoutEffect(() => {
    block(reason);
    return () => block(undefined);
  }, [block, reason]);
  return null;
}
