/** A command in a copy, with a terminal: as its user, with its limits, environment and files. Loaded when it is opened. */
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";
import { useEffect, useRef, useState } from "react";
import { withQuery, workloadPath } from "../api/client";
import type { Allocation } from "../api/types";
import { withSheets } from "../lib/sheets";
import { wordsOf } from "../lib/words";
import { Button, Card } from "../ui/parts";

/** First byte of each message: docs/reference/runtime.md. */
const [INPUT, OUTPUT, ERRORS, END, SIZE] = [0, 1, 2, 3, 4];
const bytesOf = (text: string) => new TextEncoder().encode(text);
const message = (channel: number, bytes: Uint8Array) => {
  const whole = new Uint8Array(bytes.length + 1);
  whole[0] = channel;
  whole.set(bytes, 1);
  return whole;
};

const FONT = '"Atkinson Hyperlegible Mono Variable", monospace';
const colour = (name: string) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

interface ExecProps {
  of: Allocation;
  /** Commands that its file has a name for. */
  actions: string[];
  /** Only these: no command of one's own. */
  only: boolean;
  close: () => void;
}

export default function Exec({ of, actions, only, close }: ExecProps) {
  const place = useRef<HTMLDivElement>(null);
  const [command, setCommand] = useState("sh");
  const [run, setRun] = useState<{ argv: string[]; action?: string }>({ argv: ["sh"], action: only ? actions[0] : undefined });
  const [state, setState] = useState("connecting");
  useEffect(() => {
    const element = place.current;
    if (!element) return;
    const terminal = new Terminal({
      fontFamily: FONT,
      fontSize: 13,
      screenReaderMode: true,
      cursorBlink: !matchMedia("(prefers-reduced-motion: reduce)").matches,
      scrollback: 10_000,
      theme: { background: colour("--bg"), foreground: colour("--text"), cursor: colour("--text"), selectionBackground: colour("--busy-fill") },
    });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    const takeSheets = withSheets(() => terminal.open(element));
    fit.fit();
    // Its letters are measured when they are set; the font may still be on its way.
    void document.fonts.load(`13px ${FONT}`).then(() => {
      terminal.options.fontFamily = `${FONT}, monospace`;
      fit.fit();
    });
    terminal.focus();
    const path = `${workloadPath(of)}/allocations/${encodeURIComponent(of.id)}:${run.action ? "action" : "exec"}`;
    const query = { ...(run.action ? { name: run.action } : { command: JSON.stringify(run.argv) }), columns: terminal.cols, rows: terminal.rows, term: "xterm-256color" };
    const socket = new WebSocket(withQuery(path, query).replace(/^/, `${location.origin.replace(/^http/, "ws")}`));
    socket.binaryType = "arraybuffer";
    const say = (channel: number, bytes: Uint8Array) => socket.readyState === WebSocket.OPEN && socket.send(message(channel, bytes));
    let ended = false;
    setState("connecting");
    socket.onopen = () => setState("connected");
    socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
      const [channel, bytes] = [new Uint8Array(data)[0], new Uint8Array(data, 1)];
      if (channel === OUTPUT || channel === ERRORS) terminal.write(bytes);
      if (channel !== END) return;
      ended = true;
      const end = JSON.parse(new TextDecoder().decode(bytes)) as { code?: number; signal?: number; error?: string };
      setState(end.error ?? (end.signal !== undefined ? `ended by signal ${end.signal}` : `ended with status ${end.code ?? 0}`));
    };
    // Why an upgrade was refused is told to programs, not to pages.
    socket.onclose = () => ended || setState("the connection ended; you may not be allowed to, or the copy is gone");
    const typed = terminal.onData((text) => say(INPUT, bytesOf(text)));
    const resized = terminal.onResize(({ cols, rows }) => say(SIZE, bytesOf(JSON.stringify({ columns: cols, rows }))));
    const sizes = new ResizeObserver(() => fit.fit());
    sizes.observe(element);
    return () => {
      sizes.disconnect();
      typed.dispose();
      resized.dispose();
      socket.close();
      terminal.dispose();
      takeSheets();
    };
  }, [of.id, run]);
  return (
    <Card
      flush
      title={
        <>
          In {of.name}{" "}
          <span role="status" className="font-normal text-soft">
            {state}
          </span>
        </>
      }
      aside={
        <>
          {actions.map((name) => (
            <Button key={name} onClick={() => setRun({ argv: [], action: name })} aria-pressed={run.action === name}>
              {name}
            </Button>
          ))}
          {!only && (
            <form
              className="flex gap-2"
              onSubmit={(event) => {
                event.preventDefault();
                setRun({ argv: wordsOf(command) });
              }}
            >
              <input aria-label="Command" value={command} onChange={(event) => setCommand(event.target.value)} spellCheck={false} className="field w-44! font-mono text-[13px]" />
              <Button type="submit">Run</Button>
            </form>
          )}
          <Button onClick={close}>Close</Button>
        </>
      }
    >
      {/* Tab belongs to the shell; Ctrl and the arrow keys leave it as any other. */}
      <div ref={place} data-keys className="h-96 bg-bg p-2" />
    </Card>
  );
}
