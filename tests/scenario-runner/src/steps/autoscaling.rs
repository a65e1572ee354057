//! Steps and settings for autoscaling.

use anyhow::{Context, bail};
use optimus_common::gauge::Finite;
use optimus_common::spec::{Autoscale, ScaleSchedule, WorkloadSpec};
use optimus_core::autoscaler;
use optimus_core::state::Command;
use optimus_insight::view;

use super::super::load::Load;
use super::super::parse::expect_contains;
use super::super::world::key;
use super::{Setting, StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary {
    steps: STEPS,
    node: &[],
    workload: SETTINGS,
};

const STEPS: &[StepDef] = &[
    StepDef {
        pattern: "load NAME SETTINGS...",
        kind: StepKind::Act,
        help: "observed every 10s: `cpu=` total percent, `rate=` requests a second, `startup-cpu=` and `unready-cpu=` percent, `measured=` replicas",
        run: |world, args| {
            let mut load = Load::default();
            for (name, value) in args.settings()? {
                match name {
                    "cpu" => load.cpu = value.parse()?,
                    "rate" => load.rate = Some(value.parse()?),
                    "startup-cpu" => load.startup_cpu = value.parse()?,
                    "unready-cpu" => load.unready_cpu = value.parse()?,
                    "measured" => load.measured = Some(value.parse()?),
                    other => bail!("a load has no `{other}`"),
                }
            }
            world.loads.insert(key(args.get("NAME")?)?, load);
            Ok(())
        },
    },
    StepDef {
        pattern: "proxy uses NAME",
        kind: StepKind::Act,
        help: "a proxy reports a request or connection for a service that scales to zero",
        run: |world, args| {
            if let Some(change) =
                autoscaler::on_use(&world.state, &key(args.get("NAME")?)?, world.now)
            {
                world.submit(Command::Autoscale(change));
            }
            Ok(())
        },
    },
    StepDef {
        pattern: "autoscaler of NAME says \"TEXT\"",
        kind: StepKind::Check,
        help: "its range, with its hold or its latest decision",
        run: |world, args| {
            let row = world
                .state
                .workload(&key(args.get("NAME")?)?)
                .context("no such workload")?;
            let status = view::workload(&world.state, row, world.now)
                .autoscaling
                .context("it is not autoscaled")?;
            expect_contains(&status.summary, args.get("TEXT")?)
        },
    },
];

const SETTINGS: &[Setting<WorkloadSpec>] = &[
    Setting {
        key: "range",
        help: "`2..10` autoscales on CPU with the default policy; `none` ends autoscaling",
        set: |spec, value| {
            spec.autoscale = match value.split_once("..") {
                Some((min, max)) => Some(Box::new(Autoscale::new(min.parse()?, max.parse()?))),
                None if value == "none" => None,
                None => bail!("a range is written 2..10"),
            };
            spec.replicas = None;
            Ok(())
        },
    },
    Setting {
        key: "target-rate",
        help: "autoscales on requests a second per replica, instead of CPU",
        set: |spec, value| {
            let policy = policy(spec)?;
            {
                policy.request_rate = Some(Finite::new(value.parse()?));
                policy.cpu = None;
            };
            Ok(())
        },
    },
    Setting {
        key: "idle-after",
        help: "time without a request before it scales to zero: `15m` unless said",
        set: |spec, value| {
            policy(spec)?.idle_after = value.parse()?;
            Ok(())
        },
    },
    Setting {
        key: "min-during",
        help: "a daily minimum, such as `4@08:01-08:03`; a scenario starts at 08:00",
        set: |spec, value| {
            let (min, window) = value
                .split_once('@')
                .context("a daily minimum is written 4@08:01-08:03")?;
            let schedule = ScaleSchedule {
                window: window.parse()?,
                days: "*".into(),
                timezone: "UTC".into(),
                min: min.parse()?,
            };
            policy(spec)?.schedules.push(schedule);
            Ok(())
        },
    },
];

fn policy(spec: &mut WorkloadSpec) -> anyhow::Result<&mut Autoscale> {
    spec.autoscale.as_deref_mut().context("set `range` first")
}
