import { type ChangeEvent, type ComponentProps, useState } from "react";
import { Field, Textarea } from "./form";

interface Props extends Omit<ComponentProps<"textarea">, "value" | "onChange"> {
  label: string;
  hint: string;
  value?: string;
  onChange?: (text: string) => void;
}

export function FileInput(props: ComponentProps<"input">) {
  return <input type="file" {...props} className="max-w-full text-sm text-soft file:mr-3 file:h-7 file:rounded-md file:border file:border-line-strong file:bg-card file:px-2.5 file:font-medium file:text-text" />;
}

/** A field for text that can be pasted or read from a file. */
export function TextFileField({ label, hint, value, onChange, ...rest }: Props) {
  const [text, setText] = useState("");
  const [error, setError] = useState<string>();
  const change = (next: string) => {
    setText(next);
    setError(undefined);
    onChange?.(next);
  };
  const load = ({ target }: ChangeEvent<HTMLInputElement>) => void target.files?.[0]?.text().then(change, () => setError("Could not read the file."));
  return (
    <div className="space-y-2">
      <Field label={label} hint={hint} error={error}>
        <Textarea {...rest} value={value ?? text} onChange={(event) => change(event.target.value)} className="font-mono text-xs" />
      </Field>
      <FileInput aria-label={`${label} file`} onChange={load} />
    </div>
  );
}
