/** Asks the user whether to accept the hazards of a held change. The question opens above the change's own dialog or form. */
import { hazardNames } from "../../api/hazards";
import type { Hazard } from "../../api/types";
import { Button } from "../button";
import { Dialog } from "../dialog";
import { HazardList } from "../hazard-list";
import { createStore } from "../store";

interface Question {
  id: string;
  hazards: Hazard[];
  answer: (isAccepted: boolean) => void;
}

const questions = createStore<Question[]>([]);

export async function confirmHazards(hazards: Hazard[]): Promise<boolean> {
  const id = crypto.randomUUID();
  const isAccepted = await new Promise<boolean>((answer) => questions.set([...questions.get(), { id, hazards, answer }]));
  questions.set(questions.get().filter((question) => question.id !== id));
  return isAccepted;
}

export function declineHazards() {
  for (const { answer } of questions.get()) answer(false);
}

export function HazardPrompt() {
  const [question] = questions.useValue();
  if (!question) return null;
  const { id, hazards, answer } = question;
  const footer = (
    <>
      <Button data-autofocus onClick={() => answer(false)}>
        Cancel
      </Button>
      {/* The dialog can open under the pointer between the two clicks of a double click. */}
      <Button variant="danger" className="max-w-full whitespace-normal!" onClick={({ detail }) => detail <= 1 && answer(true)}>
        Accept {hazardNames(hazards).join(", ")}
      </Button>
    </>
  );
  return (
    <Dialog key={id} title="Change held" onClose={() => answer(false)} footer={footer}>
      <HazardList hazards={hazards} />
      <p>This change has not been made. Accepting will make it anyway.</p>
    </Dialog>
  );
}
