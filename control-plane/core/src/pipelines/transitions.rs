//! The transitions of a run and its stages. Callers have already checked that a transition is allowed.

use optimus_common::Timestamp;
use optimus_common::model::pipelines::{PipelineStage, PipelineStatus, StageNote, StageStatus};
use optimus_common::spec::pipeline::{StageKind, StageSpec};

use crate::state::{PipelineRun, STAGE_NOTES_KEPT};

pub fn pending_stage(spec: StageSpec) -> PipelineStage {
    PipelineStage {
        spec,
        status: StageStatus::Pending,
        started_at: None,
        deadline_at: None,
        ended_at: None,
        reason: None,
        approved_by: None,
        hazards: Vec::new(),
        accepted: Default::default(),
        notes: Vec::new(),
        builds: Vec::new(),
        jobs: Vec::new(),
        releases: Vec::new(),
        url: None,
    }
}

pub fn begin_stage(stage: &mut PipelineStage, at: Timestamp) {
    stage.status = StageStatus::Running;
    stage.reason = None;
    stage.started_at = Some(at);
    stage.deadline_at = Some(at + stage.spec.timeout);
}

/// Makes a stage wait for a reason, or resumes it. It may wait as long as an approval, and then has its full timeout.
pub fn hold_stage(stage: &mut PipelineStage, at: Timestamp, reason: Option<String>) {
    let (status, timeout) = match reason {
        Some(_) => (StageStatus::Waiting, StageKind::Approve.default_timeout()),
        None => (StageStatus::Running, stage.spec.timeout),
    };
    if stage.status != status {
        stage.deadline_at = Some(at + timeout);
    }
    stage.status = status;
    stage.reason = reason;
}

pub fn end_stage(
    stage: &mut PipelineStage,
    at: Timestamp,
    status: StageStatus,
    reason: Option<String>,
) {
    stage.status = status;
    stage.reason = reason;
    stage.ended_at = Some(at);
    stage.deadline_at = None;
}

/// Appends a line to a stage's log, unless it repeats the last one. The oldest line is dropped when the log is full.
pub fn add_note(stage: &mut PipelineStage, at: Timestamp, text: String) {
    if stage.notes.last().is_some_and(|last| last.text == text) {
        return;
    }
    if stage.notes.len() >= STAGE_NOTES_KEPT {
        stage.notes.remove(0);
    }
    stage.notes.push(StageNote { at, text });
}

/// Ends a run before its last stage has succeeded. If the current stage has started work, the runner must abort it.
pub fn end_run(run: &mut PipelineRun, at: Timestamp, status: PipelineStatus, reason: String) {
    let Some((position, _)) = run.current_stage() else {
        return;
    };
    for stage in &mut run.stages[position as usize + 1..] {
        stage.status = StageStatus::Skipped;
    }
    let stage = &mut run.stages[position as usize];
    let has_work = stage.status.is_active()
        && !matches!(stage.spec.kind, StageKind::Source | StageKind::Approve);
    let stage_status = match status {
        PipelineStatus::Failed => StageStatus::Failed,
        PipelineStatus::Cancelled | PipelineStatus::Superseded if stage.status.is_active() => {
            StageStatus::Cancelled
        }
        _ => StageStatus::Skipped,
    };
    end_stage(stage, at, stage_status, Some(reason.clone()));
    run.status = status;
    run.reason = Some(reason);
    run.ended_at = Some(at);
    run.aborting = has_work.then_some(position);
}

/// Derives an unfinished run's status from its stages, and starts an `approve` stage that is next.
pub fn advance(run: &mut PipelineRun, at: Timestamp) {
    if run.status.is_final() {
        return;
    }
    let Some((position, _)) = run.current_stage() else {
        run.status = PipelineStatus::Succeeded;
        run.reason = None;
        run.ended_at = Some(at);
        return;
    };
    let stage = &mut run.stages[position as usize];
    if stage.spec.kind == StageKind::Approve && stage.status == StageStatus::Pending {
        begin_stage(stage, at);
        stage.status = StageStatus::Waiting;
        stage.reason = Some("waiting for approval".to_owned());
    }
    run.reason = stage.reason.clone();
    run.status = match stage.status {
        StageStatus::Waiting => PipelineStatus::Waiting,
        StageStatus::Pending if position == 0 => PipelineStatus::Queued,
        _ => PipelineStatus::Running,
    };
}
