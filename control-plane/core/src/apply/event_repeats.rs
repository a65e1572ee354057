//! Records the events of replicas, and coalesces them while a replica is unstable.

use super::*;

impl Applier<'_> {
    /// Records an event of an allocation, or counts it if the allocation has had many events in a row.
    pub(super) fn replica_event(
        &mut self,
        id: AllocId,
        kind: EventKind,
        subject: &str,
        detail: EventDetail,
        reason: Option<Reason>,
    ) {
        let is_final = matches!(kind, EventKind::ReplicaStopped | EventKind::ReplicaFailed);
        if self
            .state
            .event_series
            .get(&id)
            .is_some_and(|series| is_final || series.has_ended(self.at))
        {
            self.record_repeats(id);
            self.state.event_series.remove(&id);
        }
        let is_failure = matches!(
            kind,
            EventKind::ReplicaExited | EventKind::ReplicaNotReady | EventKind::ReplicaOomKill
        );
        if is_failure
            && self.state.had(Feature::EventRepeats)
            && !self.state.event_series.contains_key(&id)
        {
            self.state
                .event_series
                .insert(id, Arc::new(EventSeries::new(subject, self.at)));
        }
        let event = RepeatedEvent {
            kind,
            detail,
            reason,
            at: self.at,
            count: 1,
        };
        let event = match self.state.event_series.get_mut(&id) {
            Some(series) => Arc::make_mut(series).add(self.index, event),
            None => Some(event),
        };
        if let Some(RepeatedEvent { detail, reason, .. }) = event {
            self.event(kind, subject, detail, reason);
        }
    }

    /// Records the pending repeats of the given allocations.
    pub(super) fn flush_events(&mut self, allocs: Vec<AllocId>) -> ApplyResult {
        let mut changed = false;
        for id in allocs {
            changed |= self.record_repeats(id);
        }
        if changed {
            self.done()
        } else {
            self.unchanged()
        }
    }

    /// Returns whether the allocation had pending repeats.
    fn record_repeats(&mut self, id: AllocId) -> bool {
        let Some(series) = self
            .state
            .event_series
            .get_mut(&id)
            .filter(|series| series.has_pending())
        else {
            return false;
        };
        let series = Arc::make_mut(series);
        let subject = series.subject.clone();
        let pending = series.take_pending();
        for RepeatedEvent {
            kind,
            detail,
            reason,
            at,
            count,
        } in pending
        {
            self.event(
                kind,
                &subject,
                EventDetail::Repeated {
                    count,
                    last_at: at,
                    last: Box::new(detail),
                },
                reason,
            );
        }
        if !self.state.allocs.contains_key(&id) {
            self.state.event_series.remove(&id);
        }
        true
    }
}
