import { expect, test } from "vitest";
import { connectRequest, formatRefRules } from "./connect-request";

const REPOSITORY = { project: "shop", url: "https://git.example/acme/shop" };
const PREVIEWS = { enabled: true, require_login: false, inherit: null, comment: null, scale_to_zero: null, expiry: "2d", max: 3, quota: { copies: 4, disk: 1024 } };

function form(fields: Record<string, string>) {
  const data = new FormData();
  for (const [name, value] of Object.entries({ ...REPOSITORY, ...fields })) data.set(name, value);
  return data;
}

test("the token is sent, but appears in no command", () => {
  const { body, cli, secret } = connectRequest(form({ token: "s3cret", environments: "staging, prod", directory: " " }));
  expect(JSON.parse(JSON.stringify(body))).toEqual({ url: REPOSITORY.url, token: "s3cret", environments: ["staging", "prod"], previews: { enabled: false } });
  expect(cli).toBe("optimus repo connect https://git.example/acme/shop -p shop --token-stdin --allow-env staging,prod");
  expect(secret).toBe(true);
});

test("editing keeps the preview settings that the form does not show", () => {
  const edited = connectRequest(form({ previews: "on", expiry: "1d", max: "5", memory: "2G", replicas: "6" }), PREVIEWS);
  expect(edited.body).toMatchObject({ previews: { enabled: true, expiry: "1d", max: 5, quota: { copies: 6, memory: 2 * 1024 ** 3, disk: 1024 } } });
  expect(connectRequest(form({}), PREVIEWS).body).toMatchObject({ previews: { ...PREVIEWS, enabled: false } });
});

test("editing keeps the limits on refs and authors", () => {
  const allowed_refs = { prod: ["main", "tag:v*"], closed: [] };
  const { body } = connectRequest(form({ allowed_refs: formatRefRules(allowed_refs), untrusted_authors: "renovate, snyk-bot" }));
  expect(body).toMatchObject({ allowed_refs, untrusted_authors: ["renovate", "snyk-bot"] });
});

test("a cleared preview option is turned off, and not left as it was", () => {
  const { body, cli } = connectRequest(form({ previews: "on", inherit: "on" }));
  expect(body).toMatchObject({ previews: { inherit: true, comment: false, scale_to_zero: false } });
  expect(cli).toContain("--preview-inherit true --preview-comment false --preview-scale-to-zero false");
});

test("previews are public only if the login is cleared", () => {
  const closed = connectRequest(form({ previews: "on", preview_login: "on" }));
  expect(closed.body).toMatchObject({ previews: { require_login: true } });
  expect(closed.cli).not.toContain("--preview-login");
  const open = connectRequest(form({ previews: "on" }));
  expect(open.body).toMatchObject({ previews: { require_login: false } });
  expect(open.cli).toContain("--preview-login=false");
});
