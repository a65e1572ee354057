import { expect, test } from "vitest";
import type { Domain } from "../../api/types";
import { chooseVisit, type VisitInput } from "./visit";

const web: VisitInput = { urls: ["https://shop.example", "https://web.apps.example"], endpoints: ["http://127.0.0.1:2000"], spec: { ports: [{ name: "http" }] } };
const pending = (host: string) => ({ host, certificate: { state: "pending" } }) as Domain;

test("the first URL that has its certificate is chosen", () => {
  expect(chooseVisit(web, [], "localhost")).toEqual({ url: "https://shop.example" });
  expect(chooseVisit(web, [pending("shop.example")], "localhost")).toEqual({ url: "https://web.apps.example", note: expect.stringContaining("shop.example") });
});

test("a replica's port stands in for a missing or unserved URL", () => {
  expect(chooseVisit({ ...web, urls: [] }, [], "server.example").url).toBe("http://server.example:2000");
  expect(chooseVisit({ ...web, url_warning: "port 80 is in use" }, [], "localhost")).toEqual({ url: "http://127.0.0.1:2000", note: expect.stringContaining("port 80") });
});

test("a closed port can be visited only from its own host", () => {
  const closed = { ...web, urls: [], endpoints_closed: true };
  expect(chooseVisit(closed, [], "server.example")).toEqual({ note: expect.stringContaining("only inside the cluster") });
  expect(chooseVisit(closed, [], "localhost").url).toBe("http://127.0.0.1:2000");
});

test("a port that does not serve HTTP cannot be visited", () => {
  expect(chooseVisit({ ...web, urls: [], spec: { ports: [{ name: "sql" }] } }, [], "localhost").url).toBeUndefined();
});
