/** One-time credentials in the URL. They are read once, and removed so that they stay out of the browser history. */
import { ApiError } from "../../api/client";

export type Credential = { code: string; state?: string; iss?: string } | Account;

/** Accepts a login code, or the whole link that contains it. */
export const parseLoginCode = (text: string) => text.trim().replace(/^.*#code=/, "");

const linkCode = location.hash.startsWith("#code=") ? parseLoginCode(location.hash) : undefined;
const callback = new URLSearchParams(location.pathname === "/login" ? location.search : "");
if (linkCode || callback.size > 0) history.replaceState(null, "", location.pathname);

const [code, state, iss] = ["code", "state", "iss"].map((name) => callback.get(name) ?? undefined);
let pending: Credential | undefined = linkCode ? { code: linkCode } : code && state ? { code, state, iss } : undefined;

export const hasUrlCredential = () => pending !== undefined;

/** Returns the credential from a login link or an identity provider's redirect, on the first call only. */
export function takeUrlCredential() {
  const credential = pending;
  pending = undefined;
  return credential;
}

/** The identity provider's error code (RFC 6749). Free text is ignored, because anyone can put it in a link. */
export const providerError = callback.get("error")?.match(/^[a-z_]{1,40}$/)?.[0];

export interface Account {
  user: string;
  password: string;
}

const SECOND_FACTOR_STEPS: Record<string, "code" | "setup"> = { "OPT-1141": "code", "OPT-1142": "setup" };

/** Returns the step that must follow a correct password, if the login's error asks for one. */
export const secondFactorStep = (error: unknown) => (error instanceof ApiError ? SECOND_FACTOR_STEPS[error.problem.code] : undefined);
