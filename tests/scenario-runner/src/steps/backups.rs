//! Steps for backup scheduling. The control plane decides only when to back up, not what or how.

use anyhow::Context;
use optimus_common::RunId;
use optimus_common::spec::{BackupPolicy, Schedule, WorkloadSpec};
use optimus_core::state::{BackupStep, BackupTask, Command, Trigger};

use super::super::parse::expect_eq;
use super::super::world::key;
use super::operations::parse_variant;
use super::{Setting, StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary {
    steps: STEPS,
    node: &[],
    workload: SETTINGS,
};

const STEPS: &[StepDef] = &[
    StepDef {
        pattern: "back-up NAME",
        kind: StepKind::Act,
        help: "somebody wants a backup now",
        run: |world, args| {
            let id = RunId(world.next_id());
            let step = BackupStep::Request {
                id,
                task: BackupTask::Backup,
                trigger: Trigger::Request,
            };
            world.submit(Command::Backup {
                key: key(args.get("NAME")?)?,
                step,
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "NAME was backed up COUNT times",
        kind: StepKind::Check,
        help: "since the beginning",
        run: |world, args| {
            let row = world
                .state
                .backups
                .get(&key(args.get("NAME")?)?)
                .context("it has no backups")?;
            expect_eq(&row.points.len().to_string(), args.get("COUNT")?)
        },
    },
];

const SETTINGS: &[Setting<WorkloadSpec>] = &[
    Setting {
        key: "backup",
        help: "when it is backed up, as a schedule with `_` for spaces",
        set: |spec, value| {
            spec.backup.get_or_insert_default().schedule =
                Some(Schedule::from_cron(value.replace('_', " ")));
            Ok(())
        },
    },
    Setting {
        key: "backup-window",
        help: "the part of the day in which backups begin: `22:00-06:00`; after `backup`",
        set: |spec, value| {
            policy(spec)?.window = Some(value.parse()?);
            Ok(())
        },
    },
    Setting {
        key: "backup-to",
        help: "the destination, such as `node:host-2`; after `backup`",
        set: |spec, value| {
            policy(spec)?.to = Some(value.to_owned());
            Ok(())
        },
    },
    Setting {
        key: "backup-rpo",
        help: "the most data that may be lost; after `backup`",
        set: |spec, value| {
            policy(spec)?.rpo = Some(value.parse()?);
            Ok(())
        },
    },
    Setting {
        key: "failover-after",
        help: "how long the node of the volumes may be down; after `backup`",
        set: |spec, value| {
            policy(spec)?.failover_after = Some(value.parse()?);
            Ok(())
        },
    },
    Setting {
        key: "backup-missed",
        help: "`skip` or `run_once`; after `backup`",
        set: |spec, value| {
            policy(spec)?
                .schedule
                .as_mut()
                .context("`backup` comes first")?
                .missed = parse_variant(value)?;
            Ok(())
        },
    },
];

fn policy(spec: &mut WorkloadSpec) -> anyhow::Result<&mut BackupPolicy> {
    spec.backup.as_deref_mut().context("`backup` comes first")
}
