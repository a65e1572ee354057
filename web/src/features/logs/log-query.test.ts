import { expect, test } from "vitest";
import { addTerms, fieldTerm, hasRequestField, highlighter, readParameters, requestId, requestSearch, routeQuery } from "./log-query";

test("field values are quoted unless they are literal", () => {
  expect(["42", "a b", 'say "hi" \\', ">5", "-1"].map((value) => fieldTerm({}, "f", value))).toEqual(["@f:42", '@f:"a b"', '@f:"say \\"hi\\" \\\\"', '@f:">5"', '@f:"-1"']);
  expect([fieldTerm({ level: "info" }, "level", "30"), fieldTerm({}, "level", "7"), fieldTerm({}, "a b", "c")]).toEqual(["@level:info", undefined, undefined]);
});

test("a term is added once, and phrases and patterns stay intact", () => {
  expect(addTerms(undefined, "@a:1")).toBe("@a:1");
  expect(addTerms('"a  a" /x  y/ -@b:"c d" @a:1', "@a:1 @e:2")).toBe('"a  a" /x  y/ -@b:"c d" @a:1 @e:2');
});

test("only the text that a query looks for is highlighted", () => {
  const matches = (query: string) => "GET /a.b 503 Timed out user healthz".match(highlighter(query) ?? /$^/);
  expect(matches('get "timed out" /5\\d\\d/ -healthz @user:user @msg:"user"')).toEqual(["GET", "503", "Timed out"]);
  expect(matches("/a.b")).toEqual(["/a.b"]);
  expect(matches("/(?i)timed/ /(/")).toEqual(["Timed"]);
  expect(["", '""', "-x", "/(?<a>x)(?<a>y)/"].map(highlighter)).toEqual([undefined, undefined, undefined, undefined]);
});

test("valid parameters are kept", () => {
  expect(readParameters({ only: "stderr", since: "1d", source: "access" })).toMatchObject({ only: "stderr", since: "1d", source: "access" });
});

test("malformed parameters are dropped", () => {
  const read = readParameters({ level: "loud", release: "x", source: "y", since: "2026-99", until: "99999999999999d" });
  expect(Object.values(read).filter(Boolean)).toEqual([]);
});

test("a request ID is found in fields or text", () => {
  for (const name of ["request_id", "requestId", "reqId", "x-request-id", "http.request.id"]) expect(requestId({ fields: { user_id: "1", [name]: "r1" }, text: "" })).toBe("r1");
  expect(requestId({ text: "failed (X-Request-Id: 0a1b2c3d-4e5f)." })).toBe("0a1b2c3d-4e5f");
  expect(requestId({ fields: { request_id: "-", prereqid: "1" }, text: "no request id here" })).toBeUndefined();
  expect(requestSearch("r1", "2026-05-04T12:00:00Z")).toEqual({ q: "@request:r1", source: "all", since: "2026-05-04T11:00:00.000Z", until: "2026-05-04T13:00:00.000Z" });
});

test.each([
  ["/", ["/", "/?a=/b"], ["/cart"]],
  ["/users/:id", ["/users/42", "/users/42/"], ["/users", "/users/42/orders", "/api/users/42"]],
  ["/app-:hash.js", ["/app-4f3a9c1b.js"], ["/app-4f3a9c1bxjs"]],
  ["/a/*", ["/a/b/c"], ["/a"]],
])("the query of the route %s selects its requests", (route, own, others) => {
  const pattern = highlighter(routeQuery("GET", route)) ?? /$^/;
  expect([...own, ...others].filter((path) => `203.0.113.7 GET shop.test${path} 200 12ms web-0`.match(pattern))).toEqual(own);
});

test("the remaining routes have no query", () => {
  expect(routeQuery("GET", "(other)")).toBeUndefined();
});

test("a query for a request's field is recognized", () => {
  expect(["timeout @status:5xx", '@path:"/a b"', "-@status:200", '"a @status:5xx"', "@user:ana", undefined].map(hasRequestField)).toEqual([true, true, false, false, false, false]);
});
