/** Turns log lines into what a person reads as one entry. */
import type { HistoryLine } from "../../api/types";
import { plain } from "../../lib/ansi";

export interface Entry extends HistoryLine {
  /** The further lines of a stack trace that starts with this line. */
  trace?: HistoryLine[];
}

/** The lines of a trace are written at once. */
const TRACE_GAP_MS = 1_000;
const PYTHON_START = /^Traceback \(most recent call last\):/;
const PYTHON_CAUSE = /^(The above exception was the direct cause|During handling of the above exception)/;
const FRAME = /^\s+(at |File "|from \S+:\d|\.\.\. \d+ (more|common)|\d+: |\/\S+\.go:\d)|^Caused by: /;

function continues({ text: first, trace = [] }: Entry, text: string) {
  const last = trace.at(-1);
  // Python ends a trace with the exception, which has no indentation. A chained one follows after a sentence between empty lines.
  if (PYTHON_START.test(plain(first))) return !last || /^\s/.test(plain(last.text)) || PYTHON_START.test(plain(last.text)) || text === "" || PYTHON_CAUSE.test(text) || (PYTHON_START.test(text) && trace.slice(-2).some((line) => PYTHON_CAUSE.test(plain(line.text))));
  return FRAME.test(text) || (!!last && /^\s+\S|^}$/.test(text));
}

/** Folds each stack trace into its first line. The lines of other replicas and streams may come in between. A `selected` line stays visible. */
export function foldTraces(lines: HistoryLine[], selected?: string): Entry[] {
  const entries: Entry[] = [];
  const open = new Map<string, number>();
  for (const line of lines) {
    const source = `${line.environment} ${line.workload} ${line.replica} ${line.release} ${line.stream}`;
    const index = open.get(source) ?? -1;
    const entry = entries[index];
    if (entry && line.id !== selected && Date.parse(line.at) - Date.parse((entry.trace?.at(-1) ?? entry).at) <= TRACE_GAP_MS && continues(entry, plain(line.text))) {
      if (entry.trace) entry.trace.push(line);
      else entries[index] = { ...entry, trace: [line] };
    } else {
      open.set(source, entries.push(line) - 1);
    }
  }
  return entries;
}

const MESSAGE_FIELDS = ["msg", "message"];
/** The row shows these in its own columns. */
const SHOWN_FIELDS = ["level", "severity", "time", "timestamp", "ts", "@timestamp"];

/** Returns the text of a closed row: a trace's exception, a JSON line's message before its fields, or the last state of a progress bar. */
export function headline({ text, fields = {}, trace }: Entry): string {
  if (trace && PYTHON_START.test(plain(text))) return trace.findLast((line) => /^\S/.test(plain(line.text)))?.text ?? text;
  const message = text.startsWith("{") && MESSAGE_FIELDS.find((name) => fields[name]);
  if (!message) return text.split("\r").findLast((part) => part.trim()) ?? text;
  const rest = Object.entries(fields).filter(([name]) => name !== message && !SHOWN_FIELDS.includes(name));
  return [fields[message], ...rest.map(([name, value]) => `\u001b[34m${name}=\u001b[0m${value}`)].join(" ");
}
