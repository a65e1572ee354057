// Runs the feature flows on a cluster of their own. To run only some: node e2e/flows/index.mjs OPTIMUS NAME...
import assert from "node:assert/strict";
import { fileURLToPath } from "node:url";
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
import { environmentLoginClosesPorts, siteSettings } from "./site.mjs";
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

const FLOWS = [
  settingsSurvivePush,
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
  environmentLoginClosesPorts,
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
  restoreAndDeleteBackup,
  nodeMapAndQuotaShowReplicas,
  addNodeShowsJoinCommand,
  grantedRoleIsCheckedAndAudited,
  invitedViewer,
  webhookReceivesTestEvent,
  alertRuleSilenceAndReceiver,
  firingAlertIsProblem,
  alertOnPhone,
  installableWithoutLogin,
  privatePreview,
  twoFactorLogin,
  concurrentSecretWrites,
  newFromGit,
  projectWithoutFile,
  newFromImage,
  newFromComposeAndTemplate,
  stopAndStartStack,
  createAndConnectDatabase,
  newFromFileWithoutBaseDomain,
  // This comes last, because a bucket changes the backups of every workload.
  setUpBucket,
];

/** The browser logs an error for a preview that races with a new release, for a concurrent write of a secret, and for a deploy that waits for an image. */
const isExpected = (fault) => /status of (409|412|503)/.test(fault);

export async function flows(optimus, names = []) {
  const selected = names.map((name) => FLOWS.find((flow) => flow.name === name) ?? assert.fail(`unknown flow ${name}`));
  const world = await start(optimus, []);
  try {
    const { page, faults, foreign } = await open(world);
    for (const flow of names.length > 0 ? selected : FLOWS) {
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

if (process.argv[1] === fileURLToPath(import.meta.url)) await flows(process.argv[2], process.argv.slice(3));
