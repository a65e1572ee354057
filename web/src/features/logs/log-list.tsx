import { useVirtualizer } from "@tanstack/react-virtual";
import { type ReactNode, useCallback, useEffect, useLayoutEffect, useMemo, useRef, useState } from "react";
import type { HistoryLine } from "../../api/types";
import { count } from "../../lib/format";
import { Button } from "../../ui/button";
import { foldTraces } from "./entries";
import { LogRow, type RowOptions } from "./log-row";

const ROW_PX = 24;
/** The height of the row that holds the button for more lines. */
const MORE_PX = 40;

const isAtEnd = (element: HTMLElement) => element.scrollHeight - element.scrollTop - element.clientHeight < ROW_PX / 2;

interface LogListProps {
  lines: HistoryLine[];
  options: RowOptions;
  replicas: string[];
  /** Starts at the end of the log, and loads more lines at its top. Otherwise the list starts at the top and grows at its end. */
  startAtEnd: boolean;
  /** Whether new lines are arriving. */
  isLive?: boolean;
  /** The ID of the highlighted line. The list scrolls to it when it changes. */
  selected?: string;
  isLoadingMore?: boolean;
  onLoadMore?: () => void;
  empty: ReactNode;
}

/** A virtualized list of log lines. It follows new lines until the user scrolls up, and then counts them. */
export function LogList({ lines: loaded, options, replicas, startAtEnd, isLive, selected, isLoadingMore, onLoadMore, empty }: LogListProps) {
  const lines = useMemo(() => foldTraces(loaded, selected), [loaded, selected]);
  const viewport = useRef<HTMLDivElement>(null);
  const pinnedAt = useRef(0);
  const [following, setFollowing] = useState(startAtEnd);
  const [expanded, setExpanded] = useState<ReadonlySet<string>>(new Set());
  const getItemKey = useCallback((index: number) => lines[index]?.id ?? index, [lines]);
  const padding = onLoadMore && { [startAtEnd ? "paddingStart" : "paddingEnd"]: MORE_PX };
  const virtualizer = useVirtualizer({ count: lines.length, getScrollElement: () => viewport.current, estimateSize: () => ROW_PX, getItemKey, overscan: 20, ...padding });
  const indexOf = (id?: string) => lines.findLastIndex((line) => line.id === id || line.trace?.some((frame) => frame.id === id));

  // While following, the virtualizer must not correct the scroll position, which would look like the user scrolling up.
  virtualizer.shouldAdjustScrollPositionOnItemSizeChange = following ? () => false : undefined;

  // The ID of the last line that arrived while following.
  const lastSeen = useRef<string>(undefined);
  // This runs after every render, because measuring wrapped lines changes the height without adding lines.
  useLayoutEffect(() => {
    const element = viewport.current;
    if (!following || !element) return;
    // Scrolling renders the list, so this is also where a scroll away from the end is detected.
    if (element.scrollTop < pinnedAt.current && !isAtEnd(element)) return setFollowing(false);
    element.scrollTop = element.scrollHeight;
    pinnedAt.current = element.scrollTop;
    lastSeen.current = lines.at(-1)?.id;
  });
  const unseen = following || lastSeen.current === undefined ? 0 : lines.length - 1 - indexOf(lastSeen.current);
  // Scrolling to a selected or expanded line at the end must not resume following.
  const [hasSelection, setHasSelection] = useState(false);
  const isReading = !!selected || expanded.size > 0 || hasSelection;
  useEffect(() => {
    const pause = () => {
      const selection = getSelection();
      const isInside = !!selection && !selection.isCollapsed && !!viewport.current?.contains(selection.anchorNode);
      setHasSelection(isInside);
      if (isInside) setFollowing(false);
    };
    document.addEventListener("selectionchange", pause);
    return () => document.removeEventListener("selectionchange", pause);
  }, []);
  const follow = () => {
    pinnedAt.current = 0;
    setFollowing(true);
  };

  // biome-ignore lint/correctness/useExhaustiveDependencies: Only a new selection scrolls the list, not new lines.
  useEffect(() => {
    if (!selected) return;
    setFollowing(false);
    virtualizer.scrollToIndex(indexOf(selected), { align: "center" });
  }, [selected]);

  // Older lines are inserted at the top, so the line that was first is scrolled back into view.
  const first = lines[0]?.id;
  const previousFirst = useRef(first);
  // biome-ignore lint/correctness/useExhaustiveDependencies: Only a new first line scrolls the list.
  useLayoutEffect(() => {
    const index = indexOf(previousFirst.current);
    previousFirst.current = first;
    if (index > 0 && !following) virtualizer.scrollToIndex(index - 1, { align: "start" });
  }, [first]);

  const onToggle = useCallback(({ id }: HistoryLine) => {
    setFollowing(false);
    setExpanded((current) => new Set(current.has(id) ? [...current].filter((other) => other !== id) : [...current, id]));
  }, []);
  const jumpToLatest = () => {
    follow();
    setExpanded(new Set());
    viewport.current?.focus({ preventScroll: true });
  };
  const loadMore = () => {
    setFollowing(false);
    onLoadMore?.();
  };

  const items = virtualizer.getVirtualItems();
  const more = onLoadMore && (
    <div className={`absolute inset-x-0 z-1 grid place-content-center font-sans ${startAtEnd ? "top-0" : "bottom-0"}`} style={{ height: MORE_PX }}>
      <Button size="sm" icon={startAtEnd ? "up" : "down"} loading={isLoadingMore} onClick={loadMore}>
        Load {startAtEnd ? "older" : "newer"} lines
      </Button>
    </div>
  );
  return (
    <div className="relative">
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: A scrollable region must be reachable by keyboard. */}
      <div ref={viewport} tabIndex={0} role="log" aria-live="off" aria-label="Logs" onScroll={(event) => isLive && !following && !isReading && isAtEnd(event.currentTarget) && follow()} className="h-[max(22rem,calc(100dvh-var(--around-log,30.5rem)))] overflow-auto -outline-offset-2 [overflow-anchor:none]">
        {lines.length === 0 && empty}
        <div className="relative font-mono text-xs leading-5" style={{ height: virtualizer.getTotalSize() }}>
          {startAtEnd && more}
          <div className={options.wrap ? undefined : "w-max min-w-full"} style={{ transform: `translateY(${items[0]?.start ?? 0}px)` }}>
            {items.map(({ index, key }) => {
              const line = lines[index];
              return (
                <div key={key} data-index={index} ref={virtualizer.measureElement}>
                  {line && <LogRow {...options} line={line} replicaIndex={replicas.indexOf(line.replica)} selected={line.id === selected} expanded={expanded.has(line.id)} onToggle={onToggle} />}
                </div>
              );
            })}
          </div>
          {!startAtEnd && more}
        </div>
      </div>
      {isLive && !following && lines.length > 0 && (
        <Button variant={unseen > 0 ? "primary" : "secondary"} icon="down" className="absolute right-6 bottom-4 shadow-overlay" onClick={jumpToLatest}>
          {unseen > 0 ? count(unseen, "new line", "new lines") : "Jump to latest"}
        </Button>
      )}
    </div>
  );
}
