/** Sample data for pipelines, because values that are derived from the schema would not form a plausible run. */

export const COMMITS = [
  { sha: "3f9c01d2a7b4e8865c1d90aa42f7be03d5c6a118", author: "ana", message: "Retry failed payments once" },
  { sha: "b71e4a09c3d25f6e8a1407cd93be52f0a6d8c47e", author: "ben", message: "Escape <script> in product names" },
  { sha: "0d52c8e6f1a93b47d20e5c8a7f6b1349e0c2d7a5", author: "cleo", message: "Move the search index to its own volume, so that it survives the replacement of a replica" },
];

/** A run that waits for approval. `has` lists the optional fields that the stage takes from the schema's sample. */
export const STAGES: ({ has: string } & Record<string, string>)[] = [
  { name: "source", kind: "source", status: "succeeded", has: "started_at ended_at notes" },
  { name: "build", kind: "build", status: "succeeded", has: "started_at ended_at notes builds" },
  { name: "test", kind: "test", status: "succeeded", command: "pytest", has: "started_at ended_at notes builds jobs" },
  { name: "staging", kind: "deploy", status: "succeeded", environment: "staging", has: "started_at ended_at notes releases url" },
  { name: "approve", kind: "approve", status: "waiting", has: "started_at deadline_at" },
  { name: "production", kind: "promote", status: "pending", environment: "prod", has: "" },
];
