/**
 * What the browser remembers across a login. The requested page is kept in the tab's storage instead of the URL, so it
 * survives the visit to an identity provider, and no link can set it.
 */
import { useQueryClient } from "@tanstack/react-query";
import { useNavigate } from "@tanstack/react-router";
import { send } from "../../api/client";
import { stop } from "../../api/live";
import { localPath } from "../../lib/local-path";

function stored(area: "localStorage" | "sessionStorage", key: string) {
  let fallback: string | null = null;
  return {
    get() {
      try {
        return window[area].getItem(key);
      } catch {
        return fallback;
      }
    },
    set(value: string | null) {
      try {
        if (value === null) window[area].removeItem(key);
        else window[area].setItem(key, value);
      } catch {
        fallback = value;
      }
    },
  };
}

const requestedPage = stored("sessionStorage", "optimus-requested-page");
export const invitationToken = stored("sessionStorage", "optimus-invitation");
const SESSION_KEY = "optimus-session";
/** The session cookie is hidden from scripts, so this distinguishes an ended session from a first visit. */
export const sessionState = stored("localStorage", SESSION_KEY);

/** Calls `then` when another tab of this browser logs in. Returns a function that stops listening. */
export function onLoginInAnotherTab(then: () => void) {
  const listener = ({ key, newValue }: StorageEvent) => key === SESSION_KEY && newValue === "open" && then();
  addEventListener("storage", listener);
  return () => removeEventListener("storage", listener);
}

const currentPage = () => location.pathname + location.search + location.hash;

export function rememberPage() {
  const path = localPath(currentPage());
  if (path) requestedPage.set(path);
}

export function takeRequestedPage() {
  const path = localPath(requestedPage.get());
  requestedPage.set(null);
  return path ?? "/";
}

/** With `returnHere`, the next user who logs in returns to the current page. */
export function useLogOut({ returnHere = false } = {}) {
  const client = useQueryClient();
  const navigate = useNavigate();
  return async () => {
    const page = returnHere ? currentPage() : null;
    sessionState.set(null);
    await send({ method: "DELETE", path: "/v1/sessions" }).catch(() => {});
    stop();
    client.clear();
    await navigate({ to: "/login" });
    // A request that failed during the logout must not send the next user to this user's page.
    requestedPage.set(page);
  };
}
