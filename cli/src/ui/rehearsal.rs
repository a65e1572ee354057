//! Words the report of a rehearsal, and the next step after one that has stopped a deploy.

use optimus_api_types::v1::{Compatibility, Deployment, RehearsalFault};

use super::next_step::NextStep;
use super::remote_text::{escaped_line, plain_text};

/// Returns the report of a deployment's rehearsal, if it has one. The programs' output is not part of it.
pub fn report_lines(deployment: &Deployment) -> Vec<String> {
    let Some(rehearsal) = &deployment.rehearsal else {
        return vec![];
    };
    let mut lines = vec![format!(
        "rehearsal of {}: {}",
        deployment.key,
        rehearsal.result.as_str()
    )];
    lines.extend(
        rehearsal
            .summary
            .iter()
            .map(|line| format!("  {}", plain_text(line))),
    );
    if let Compatibility::Breaks { failed, .. } = &rehearsal.report.compatibility {
        lines.extend(
            failed
                .iter()
                .map(|path| format!("    GET {}", escaped_line(path.reveal()))),
        );
    }
    lines
}

pub fn next_step(fault: RehearsalFault) -> NextStep {
    let advice = match fault {
        RehearsalFault::CommandFailed => return NextStep::FixError,
        RehearsalFault::NotRun => {
            "correct the cause above, or remove `release_command.rehearse`; then deploy again"
        }
        RehearsalFault::LongLock => {
            "split the migration, or raise `release_command.lock_limit`; then deploy again"
        }
        RehearsalFault::BreaksCurrentRelease => {
            "first deploy code that works with both schemas, or accept errors during the rollout with `--accept breaking-schema`"
        }
        RehearsalFault::DropsData => {
            "if no code uses them, deploy again with `--accept data-change`"
        }
    };
    NextStep::Advice(advice.to_owned())
}
