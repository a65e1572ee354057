/** Icons are stroked paths on a 16 px grid, drawn in the current text colour. */
const PATHS = {
  overview: "M2.5 2.5h4.5v4.5h-4.5zM9 2.5h4.5v4.5H9zM2.5 9h4.5v4.5h-4.5zM9 9h4.5v4.5H9z",
  services: "M2.5 5.2 8 2.3l5.5 2.9v5.6L8 13.7l-5.5-2.9zM2.5 5.2 8 8l5.5-2.8M8 8v5.7",
  databases: "M2.5 3h11v10h-11zM2.5 6.3h11M2.5 9.7h11M6.5 6.3V13",
  deployments: "M8 13.5v-11M4 6.5l4-4 4 4M3 13.5h10",
  pipelines: "M4.5 2v8.5M4.5 10.5a1.7 1.7 0 1 0 0 3.4 1.7 1.7 0 0 0 0-3.4M11.5 2.8a1.7 1.7 0 1 0 0 3.4 1.7 1.7 0 0 0 0-3.4M11.5 6.2c0 3.5-2 5.5-5.3 6",
  jobs: "M8 2.2a5.8 5.8 0 1 0 0 11.6A5.8 5.8 0 0 0 8 2.2M8 5v3.2l2.2 1.4",
  nodes: "M2.5 3h11v4h-11zM2.5 9h11v4h-11zM5 5h.01M5 11h.01",
  resources: "M2.5 13.5v-11M2.5 13.5h11M5 10.5l2.5-3.5 2.2 1.8L13.5 4",
  council: "M8 2.5v11M5 13.5h6M3.5 4.5h9M3.5 4.5 1.5 9a2 1.6 0 0 0 4 0zM12.5 4.5l-2 4.5a2 1.6 0 0 0 4 0z",
  secrets: "M3.5 7.5h9v6h-9zM5.5 7.5V5a2.5 2.5 0 0 1 5 0v2.5M8 10v1.5",
  events: "M3 3.5h10M3 6.5h10M3 9.5h6M3 12.5h4",
  settings: "M2.5 4.5h6M11.5 4.5h2M10 3v3M2.5 8h2M7.5 8h6M6 6.5v3M2.5 11.5h6M11.5 11.5h2M10 10v3",
  backups: "M2.5 4c0-1 2.5-1.7 5.5-1.7S13.5 3 13.5 4 11 5.7 8 5.7 2.5 5 2.5 4M2.5 4v8c0 1 2.5 1.7 5.5 1.7s5.5-.7 5.5-1.7V4M2.5 8c0 1 2.5 1.7 5.5 1.7S13.5 9 13.5 8",
  access: "M8 2.5a2.6 2.6 0 1 0 0 5.2 2.6 2.6 0 0 0 0-5.2M2.8 13.5c.5-2.6 2.5-4 5.2-4s4.7 1.4 5.2 4",
  audit: "M4 2.5h5.5L12.5 5.5v8H4zM9.5 2.5v3h3M6 8.5h4.5M6 11h4.5",
  environments: "M8 2.3 14 5.4 8 8.5 2 5.4zM2 8.2l6 3.1 6-3.1M2 10.9 8 14l6-3.1",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.3 10.3l3.2 3.2",
  theme: "M8 2.5a5.5 5.5 0 1 0 0 11zM8 2.5a5.5 5.5 0 0 1 0 11",
  keyboard: "M2 4.5h12v7H2zM4.5 7h.01M7 7h.01M9.5 7h.01M11.8 7h.01M5 9.5h6",
  logout: "M6.5 2.5h-4v11h4M6 8h7.5M10.5 5l3 3-3 3",
  menu: "M2.5 4.5h11M2.5 8h11M2.5 11.5h11",
  close: "M4 4l8 8M12 4l-8 8",
  terminal: "M2.5 3h11v10h-11zM4.8 6l2 2-2 2M8.5 10h2.5",
  copy: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
  check: "M3 8.5l3.2 3.2L13 4.8",
  more: "M3 7.4a.6.6 0 1 0 0 1.2.6.6 0 0 0 0-1.2M8 7.4a.6.6 0 1 0 0 1.2.6.6 0 0 0 0-1.2M13 7.4a.6.6 0 1 0 0 1.2.6.6 0 0 0 0-1.2",
  up: "M4 9.5l4-4 4 4",
  down: "M4 6.5l4 4 4-4",
  left: "M9.5 4l-4 4 4 4",
  right: "M6.5 4l4 4-4 4",
  arrow: "M3 8h10M9 4l4 4-4 4",
  selector: "M5 6l3-3 3 3M5 10l3 3 3-3",
  plus: "M8 3v10M3 8h10",
  edit: "M10.5 2.8l2.7 2.7-7.5 7.5-3.2.5.5-3.2zM9 4.3 11.7 7",
  trash: "M2.5 4.5h11M6 4.5v-2h4v2M4 4.5l.6 9h6.8l.6-9M6.7 7v4M9.3 7v4",
  play: "M4.5 2.8 13 8l-8.5 5.2z",
  pause: "M5.5 3v10M10.5 3v10",
  stop: "M3.5 3.5h9v9h-9z",
  restart: "M13.3 9A5.4 5.4 0 1 1 12.6 5.2M13 2v3.4H9.6",
  rollback: "M5.5 3 2.5 6l3 3M2.5 6h7.3a3.6 3.6 0 0 1 0 7.2H6.5",
  scale: "M9.5 2.5h4v4M13.5 2.5l-4 4M6.5 13.5h-4v-4M2.5 13.5l4-4",
  download: "M8 2.5v8M4.5 7 8 10.5 11.5 7M3 13.5h10",
  upload: "M8 10.5v-8M4.5 6 8 2.5 11.5 6M3 13.5h10",
  external: "M9.5 2.5h4v4M13.5 2.5l-6 6M11.5 9.5v4h-9v-9h4",
  link: "M6.5 9.5l3-3M7.3 4.5l1-1a3 3 0 0 1 4.2 4.2l-1 1M8.7 11.5l-1 1a3 3 0 0 1-4.2-4.2l1-1",
  info: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2M8 7.5V11M8 5.2h.01",
  success: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2M5.5 8.2l1.8 1.8 3.3-3.7",
  error: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2M6 6l4 4M10 6l-4 4",
  warning: "M8 2.3 14.3 13.3H1.7zM8 6.5v3M8 11.4h.01",
  globe: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2M2 8h12M8 2c-3 3.3-3 8.7 0 12 3-3.3 3-8.7 0-12",
  folder: "M2 3.5h4l1.5 2H14V13H2z",
  volume: "M2.5 9l2-6h7l2 6v4h-11zM2.5 9h11M11 11h.01",
  key: "M5.5 7.5a3 3 0 1 0 0 6 3 3 0 0 0 0-6M7.7 8.3 13 3M11 5l2 2",
  shield: "M8 2l5 1.8V8c0 3-2.2 5-5 6-2.8-1-5-3-5-6V3.8z",
  bell: "M3 11.5h10L12 9.5v-3a4 4 0 0 0-8 0v3zM6.8 13.8h2.4",
  logs: "M2.5 4h.01M5.5 4h8M2.5 8h.01M5.5 8h8M2.5 12h.01M5.5 12h5",
  activity: "M1.5 8h3l2-5 3 10 2-5h3",
  filter: "M2.5 4h11M4.5 8h7M6.5 12h3",
  sun: "M8 5.3a2.7 2.7 0 1 0 0 5.4 2.7 2.7 0 0 0 0-5.4M8 1.5v1.2M8 13.3v1.2M1.5 8h1.2M13.3 8h1.2M3.4 3.4l.8.8M11.8 11.8l.8.8M3.4 12.6l.8-.8M11.8 4.2l.8-.8",
  moon: "M13.5 9.5A5.8 5.8 0 1 1 6.5 2.5a5 5 0 0 0 7 7",
  monitor: "M2 3h12v8H2zM5.5 13.5h5M8 11v2.5",
  spinner: "M8 2.5A5.5 5.5 0 1 0 13.5 8",
} as const;

export type IconName = keyof typeof PATHS;

export function Icon({ name, className = "size-4" }: { name: IconName; className?: string }) {
  return (
    <svg viewBox="0 0 16 16" aria-hidden="true" className={`shrink-0 ${className}`} fill="none" stroke="currentColor" strokeWidth="1.4" strokeLinecap="round" strokeLinejoin="round">
      <path d={PATHS[name]} />
    </svg>
  );
}

/** The logo: a ring of replicas. */
export function Mark({ className = "size-6" }: { className?: string }) {
  const at = [2, 9, 16];
  return (
    <svg viewBox="0 0 22 22" aria-hidden="true" className={`shrink-0 text-accent-fill ${className}`} fill="currentColor">
      {at.flatMap((y, row) =>
        at.map((x, column) =>
          row === 1 && column === 1 ? null : (
            <rect key={`${x} ${y}`} x={x - 1} y={y - 1} width="6" height="6" rx="1.3" className={row === 1 && column === 2 ? "fill-good-fill" : undefined} />
          ),
        ),
      )}
    </svg>
  );
}
