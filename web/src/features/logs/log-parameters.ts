/** The URL parameters of the Logs page and tab. */
export const LOG_PARAMETERS = ["view", "q", "level", "only", "release", "replica", "source", "since", "until", "around", "error", "order", "compare"] as const;
