import { ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { needsDeploy } from "../new/sources";

export function ComposeHint() {
  return (
    <Banner tone="warn" role="alert" title="This is a Compose project" actions={<ActionButton action={{ label: "Deploy a Compose file", needs: needsDeploy(), link: { to: "/new/compose" } }} />}>
      The Compose page asks for its variables and stores its passwords as secrets.
    </Banner>
  );
}
