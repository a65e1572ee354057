/** Sample entries of `GET /v1/problems`. The schema alone gives no meaningful codes or subjects. */
const of = (workload: string, project = "shop", environment = "prod") => ({ subject: `${project}/${environment}/${workload}`, project, environment, workload });

export const PROBLEMS = [
  { ...of("web"), code: "requests_failing", severity: "critical", summary: "18 of the last 20 requests got a 5xx response", evidence: ["the errors began with release 4"], next_step: "optimus diagnose shop/prod/web" },
  { subject: "node/fra-2", node: "fra-2", code: "node_down", severity: "critical", summary: "node fra-2 is not responding", next_step: "check the host and its agent" },
  { ...of("orders", "search", "staging"), code: "backup_degraded", severity: "warning", summary: "the last backup failed: the disk is full", next_step: "fix the cause, then run `optimus backup run search/staging/orders`" },
  { subject: "repository/shop", project: "shop", code: "pipeline_failed", severity: "warning", summary: "run 12 of main failed", next_step: "optimus pipelines -p shop" },
];

export const NOTICES = [
  { ...of("web"), code: "backup_local_only", severity: "notice", summary: "the backups are only on the node that has the data", next_step: "add another node or a bucket to `backup.secondary_destinations`" },
  { ...of("mailer"), code: "unverified", severity: "notice", summary: "requests were failing before release 4, and none has succeeded since", next_step: "send a request to the service's URL" },
  { subject: "cluster", code: "no_recovery_key", severity: "notice", summary: "there is no recovery key", next_step: "optimus backup keys create" },
];
