import { Banner } from "../../ui/banner";
import { Checkbox } from "../../ui/form";

interface Props {
  /** The services whose ports the form can close. */
  closable: string[];
  /** The services whose ports it cannot. */
  others: string[];
  checked: boolean;
  onChange: (checked: boolean) => void;
}

/** Offers to close the ports that bypass a login, and warns of those that will stay open. */
export function ClosePortsField({ closable, others, checked, onChange }: Props) {
  const open = checked ? others : [...closable, ...others];
  return (
    <>
      {closable.length > 0 && (
        <Checkbox
          label={`Close the open ports of ${closable.join(", ")}`}
          hint="Host ports and published ports bypass authentication. The replicas will restart in a private network, which cannot reach the node's 127.0.0.1."
          checked={checked}
          onChange={(event) => onChange(event.target.checked)}
        />
      )}
      {open.length > 0 && (
        <Banner tone="warn" title={`The ports of ${open.join(", ")} will stay open`}>
          Anyone who can reach a node will bypass authentication. Replace the ports with <code>expose</code> in the project file, or block them in a firewall outside the node.
        </Banner>
      )}
    </>
  );
}
