import { type ComponentProps, type ReactNode, useEffect, useId, useRef, useState } from "react";
import { Button } from "./button";
import { rememberFocus } from "./focus";

/** An unstyled modal that is open while it is mounted, and restores focus when it is unmounted. */
export function Modal({ onClose, ...rest }: Omit<ComponentProps<"dialog">, "onClose"> & { onClose: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [restoreFocus] = useState(rememberFocus);
  useEffect(() => {
    const element = dialog.current;
    element?.showModal();
    // An on-screen keyboard covers the submit button, so it must not open for an optional field.
    const needed = matchMedia("(pointer: coarse)").matches ? ":required" : "";
    const field = element?.querySelector<HTMLElement>(`:is(input:not([readonly], [type="hidden"]), select, textarea)${needed}`);
    (field ?? element?.querySelector<HTMLElement>("[data-autofocus]"))?.focus();
    return restoreFocus;
  }, [restoreFocus]);
  // React bubbles the close event of a nested dialog, so the target has to be checked.
  return <dialog ref={dialog} {...rest} onClose={(event) => event.target === event.currentTarget && onClose()} />;
}

const WIDTHS = { md: "w-lg", lg: "w-3xl", xl: "w-5xl" };
export type DialogSize = keyof typeof WIDTHS;

interface DialogProps {
  title: string;
  size?: DialogSize;
  /** Buttons, with the primary one last. */
  footer?: ReactNode;
  onClose: () => void;
  /** Called by Escape and the close button. If it returns false, the dialog stays open. */
  mayClose?: () => boolean;
  children: ReactNode;
}

/** It is anchored at the top, so that its controls stay in place while content loads below them. */
export function Dialog({ title, size = "md", footer, onClose, mayClose = () => true, children }: DialogProps) {
  const titleId = useId();
  return (
    <Modal
      aria-labelledby={titleId}
      onClose={onClose}
      onCancel={(event) => event.target === event.currentTarget && !mayClose() && event.preventDefault()}
      className={`mx-auto mt-[4dvh] max-h-[92dvh] max-w-[calc(100vw-1.5rem)] scroll-pb-20 rounded-xl border border-line bg-card shadow-overlay motion-safe:animate-enter ${WIDTHS[size]}`}
    >
      <div className="flex items-start justify-between gap-3 px-5 pt-4">
        <h2 id={titleId} className="min-w-0 pt-0.5 text-lg font-semibold break-words">
          {title}
        </h2>
        <Button variant="ghost" size="sm" icon="close" aria-label="Close dialog" className="-mr-1.5" onClick={() => mayClose() && onClose()} />
      </div>
      <div className="space-y-4 px-5 pt-2.5 pb-5 break-words">{children}</div>
      {footer && <div className="sticky bottom-0 flex flex-wrap justify-end gap-2 border-t border-line bg-subtle px-5 py-3">{footer}</div>}
    </Modal>
  );
}
