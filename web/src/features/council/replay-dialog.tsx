import type { CouncilReplay } from "../../api/types";
import { short } from "../../lib/format";
import { statusLabel } from "../../lib/phases";
import { Banner } from "../../ui/banner";
import { CodeBlock, Message } from "../../ui/code";
import { Dialog } from "../../ui/dialog";
import { Disclosure } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { Votes } from "./parts";
import { recommendationPath } from "./recommendations";

/** Deliberates again on a recommendation's stored snapshot, which changes nothing. */
export function ReplayDialog({ id, onClose }: { id: number; onClose: () => void }) {
  const replay = useGet<CouncilReplay>(`${recommendationPath(id)}/replay`);
  return (
    <Dialog title={`Replay of recommendation ${id}`} size="lg" onClose={onClose}>
      <Loaded of={replay}>
        {({ identical, replayed, snapshot }) => (
          <>
            <Banner tone={identical ? "good" : "warn"} title={identical ? "The result is identical" : "The result differs"}>
              The Council deliberated again on the snapshot from {short(snapshot.at)}. {!identical && "An upgrade has changed the minds' rules since then."}
            </Banner>
            {replayed ? (
              <>
                <p>
                  <span className="font-semibold">{statusLabel(replayed.verdict)}.</span> <Message>{replayed.summary}</Message>
                </p>
                <Votes votes={replayed.votes} />
              </>
            ) : (
              <p>No mind makes this proposal under the current rules.</p>
            )}
            <Disclosure summary="Snapshot">
              <CodeBlock label="snapshot">{JSON.stringify(snapshot, null, 2)}</CodeBlock>
            </Disclosure>
          </>
        )}
      </Loaded>
      <CodeBlock>{`optimus council replay ${id}`}</CodeBlock>
    </Dialog>
  );
}
