import { Field, Input } from "../../ui/form";

export function ReasonField() {
  return (
    <Field label="Reason (optional)">
      <Input name="reason" maxLength={500} />
    </Field>
  );
}
