// Runs feature flows on a cluster of their own. As a program, it runs those of the extended tier, or the named ones.
import assert from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { failover } from "../failover.mjs";
import { open, reportFailure, start } from "../harness.mjs";
import { alertRuleSilenceAndReceiver } from "./alerts.mjs";
import { restoreAndDeleteBackup, scheduleBackups, setUpBucket } from "./backups.mjs";
import { addNodeShowsJoinCommand, grantedRoleIsCheckedAndAudited, nodeMapAndQuotaShowReplicas, webhookReceivesTestEvent } from "./cluster.mjs";
import { editOneService, settingsForms, settingsSurvivePush } from "./configure.mjs";
import { overrideVeto } from "./council.mjs";
import { createAndConnectDatabase } from "./databases.mjs";
import { canaryPromotion, environmentRules } from "./deployments.mjs";
import { projectFileEditor } from "./editor.mjs";
import { domainAndTraffic, loginThroughIngress } from "./ingress.mjs";
import { environmentRequiresLogin, siteSettings } from "./site.mjs";
import { errorsAndRequests, readLogs, searchLogs } from "./logs.mjs";
import { newFromFileWithoutBaseDomain, newFromGit, newFromImage } from "./new.mjs";
import { activityGroupsJobRuns, firingAlertIsProblem, healthBannerShowsServerProblems } from "./overview.mjs";
import { alertOnPhone, installableWithoutLogin } from "./phone.mjs";
import { pipelineRun } from "./pipelines.mjs";
import { privatePreview } from "./private-sites.mjs";
import { projectWithoutFile } from "./project.mjs";
import { rejectedRelease, rollBackCodeOnly, rollBackWholeDeploy } from "./rollback.mjs";
import { canaryReplica, lastExit, limitSliders, pendingReplicas, topology } from "./service.mjs";
import { newFromComposeAndTemplate, stopAndStartStack } from "./stacks.mjs";
import { invitedViewer } from "./team.mjs";
import { concurrentSecretWrites, twoFactorLogin } from "./two-factor.mjs";

/** `make test` runs these: a deploy, a restore, and who may see what. */
export const DEFAULT_TIER = [
  environmentRequiresLogin,
  restoreAndDeleteBackup,
  invitedViewer,
  twoFactorLogin,
  newFromGit,
];

const EXTENDED_TIER = [
  settingsSurvivePush,
  alertOnPhone,
  projectWithoutFile,
  newFromComposeAndTemplate,
  createAndConnectDatabase,
  projectFileEditor,
  healthBannerShowsServerProblems,
  activityGroupsJobRuns,
  topology,
  pendingReplicas,
  canaryReplica,
  lastExit,
  limitSliders,
  overrideVeto,
  readLogs,
  searchLogs,
  errorsAndRequests,
  domainAndTraffic,
  siteSettings,
  loginThroughIngress,
  canaryPromotion,
  rollBackCodeOnly,
  rollBackWholeDeploy,
  rejectedRelease,
  environmentRules,
  pipelineRun,
  settingsForms,
  editOneService,
  scheduleBackups,
  nodeMapAndQuotaShowReplicas,
  addNodeShowsJoinCommand,
  grantedRoleIsCheckedAndAudited,
  webhookReceivesTestEvent,
  alertRuleSilenceAndReceiver,
  firingAlertIsProblem,
  installableWithoutLogin,
  privatePreview,
  concurrentSecretWrites,
  newFromImage,
  stopAndStartStack,
  newFromFileWithoutBaseDomain,
  // This comes last, because a bucket changes the backups of every workload.
  setUpBucket,
];

/** The browser logs an error for a preview that races with a new release, for a concurrent write of a secret, and for a deploy that waits for an image. */
const isExpected = (fault) => /status of (409|412|503)/.test(fault);

export async function flows(optimus, selected) {
  const world = await start(optimus, []);
  try {
    const { page, faults, foreign } = await open(world);
    for (const flow of selected) {
      console.log(`  ${flow.name} (at ${Math.round(process.uptime())} s)`);
      await flow(world, page);
      assert.deepEqual(faults().filter((fault) => !isExpected(fault)), [], "errors in the browser console");
    }
    assert.deepEqual(foreign, [], "requests to other origins");
  } catch (error) {
    await reportFailure(world);
    throw error;
  } finally {
    await world.end();
  }
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [optimus, ...names] = process.argv.slice(2);
  const named = names.map((name) => [...DEFAULT_TIER, ...EXTENDED_TIER].find((flow) => flow.name === name) ?? assert.fail(`unknown flow ${name}`));
  await flows(optimus, named.length > 0 ? named : EXTENDED_TIER);
  if (named.length === 0) await failover(optimus);
}
