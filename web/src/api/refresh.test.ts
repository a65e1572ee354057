import { QueryClient, QueryObserver } from "@tanstack/react-query";
import { expect, test } from "vitest";
import { refresh } from "./refresh";

/** Observes a query whose response arrives some time after the server has read its value. */
function observe() {
  const client = new QueryClient();
  const server = { value: "old", requests: 0 };
  const queryFn = () => {
    server.requests += 1;
    return new Promise((resolve) => setTimeout(resolve, 0, server.value));
  };
  const observer = new QueryObserver(client, { queryKey: ["value"], queryFn });
  observer.subscribe(() => {});
  return { client, server, observer };
}

test.each(["first", "later"])("a change during a %s request is shown", async (request) => {
  const { client, server, observer } = observe();
  if (request === "later") {
    await observer.refetch();
    void observer.refetch();
  }
  server.value = "new";
  await refresh(client);
  expect(observer.getCurrentResult().data).toBe("new");
});

test("an idle query is fetched once, and an unaffected one is not fetched", async () => {
  const { client, server, observer } = observe();
  await refresh(client, () => false);
  await observer.refetch();
  expect(server.requests).toBe(1);
  await refresh(client);
  expect(server.requests).toBe(2);
});
