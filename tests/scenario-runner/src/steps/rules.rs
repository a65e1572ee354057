//! Steps that add standing rules: invariants checked after every later command.

use super::super::world::Rule;
use super::{StepDef, StepKind, Vocabulary};

pub const VOCABULARY: Vocabulary = Vocabulary::from_steps(&[
    StepDef {
        pattern: "never more than COUNT copies of NAME",
        kind: StepKind::Act,
        help: "copies that should run, on nodes that answer",
        run: |world, args| {
            world.rules.push(Rule::NeverMore {
                max: args.parse("COUNT")?,
                of: args.get("NAME")?.into(),
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "never fewer than COUNT ready copies of NAME",
        kind: StepKind::Act,
        help: "say it once there are so many",
        run: |world, args| {
            world.rules.push(Rule::NeverFewer {
                min: args.parse("COUNT")?,
                of: args.get("NAME")?.into(),
            });
            Ok(())
        },
    },
    StepDef {
        pattern: "no more rules",
        kind: StepKind::Act,
        help: "ends all standing rules",
        run: |world, _| {
            world.rules.clear();
            Ok(())
        },
    },
]);
