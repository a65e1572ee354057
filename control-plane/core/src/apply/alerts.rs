//! Applies changes to alerts, alert rules and silences. The leader decides alerts in `optimus_insight::alerts`.

use optimus_common::Name;
use optimus_common::alert::AlertRuleSpec;
use optimus_common::model::alerts::{Alert, AlertAcknowledgement, AlertScope, AlertState, Silence};

use super::*;

impl Applier<'_> {
    pub(super) fn change_alerts(&mut self, change: AlertChange) -> ApplyResult {
        match change {
            AlertChange::SetRule { scope, name, spec } => self.set_alert_rule(scope, name, spec),
            AlertChange::RemoveRule { scope, name } => {
                let Some(rest) = self
                    .state
                    .alerts
                    .rules
                    .get(&scope)
                    .and_then(|rules| rules.extract(&name))
                    .map(|(_, rest)| rest)
                else {
                    return self.unchanged();
                };
                if rest.is_empty() {
                    self.alerts_mut().rules.remove(&scope);
                } else {
                    self.alerts_mut().rules.insert(scope, rest);
                }
                self.done()
            }
            AlertChange::Silence(silence) => {
                if self
                    .state
                    .alerts
                    .silences
                    .values()
                    .filter(|silence| silence.ends_at > self.at)
                    .count()
                    >= SILENCES_MAX
                {
                    return too_many("silences", SILENCES_MAX as u64);
                }
                self.remove_ended_silences();
                let silence = Silence {
                    created_by: self.actor.clone().unwrap_or_default(),
                    ..*silence
                };
                self.alerts_mut()
                    .silences
                    .insert(silence.id.clone(), Arc::new(silence));
                self.done()
            }
            AlertChange::Unsilence { id } => match self.alerts_mut().silences.remove(&id) {
                Some(_) => self.done(),
                None => self.unchanged(),
            },
            AlertChange::Acknowledge { id } => {
                let found = self
                    .state
                    .alerts
                    .active
                    .iter()
                    .find(|(_, row)| row.alert.id == id && row.alert.acknowledged.is_none());
                let Some((key, mut row)) =
                    found.map(|(key, row)| (key.clone(), ActiveAlert::clone(row)))
                else {
                    return self.unchanged();
                };
                row.alert.acknowledged = Some(AlertAcknowledgement {
                    by: self.actor.clone().unwrap_or_default(),
                    at: self.at,
                });
                self.alerts_mut().active.insert(key, Arc::new(row));
                self.done()
            }
            AlertChange::Evaluated { after, .. } if after != self.state.alerts.evaluations => {
                self.unchanged()
            }
            AlertChange::Evaluated { steps, .. } => {
                self.alerts_mut().evaluations += 1;
                self.remove_ended_silences();
                for step in steps {
                    match step {
                        AlertStep::Set(key, alert) => self.set_alert(key, *alert),
                        AlertStep::End(key) => self.end_alert(&key),
                        AlertStep::Announce(alert) => self.add_transition(*alert),
                    }
                }
                self.done()
            }
        }
    }

    /// Removes the rules of a workload or environment that no longer exists.
    pub(super) fn remove_alert_rules(&mut self, scope: &AlertScope) {
        if self.state.alerts.rules.contains_key(scope) {
            self.alerts_mut().rules.remove(scope);
        }
    }

    fn alerts_mut(&mut self) -> &mut Alerts {
        Arc::make_mut(&mut self.state.alerts)
    }

    fn set_alert_rule(
        &mut self,
        scope: AlertScope,
        name: Name,
        spec: AlertRuleSpec,
    ) -> ApplyResult {
        if let Some(key) = scope
            .workload_key()
            .filter(|key| self.state.workload(key).is_none())
        {
            return ApplyResult::Refused(CommandError::NoSuchWorkload(key));
        }
        let rules = &self.state.alerts.rules;
        let in_scope = rules.get(&scope).cloned().unwrap_or_default();
        match in_scope.get(&name) {
            Some(stored) if **stored == spec => return self.unchanged(),
            None if in_scope.len() >= ALERT_RULES_PER_SCOPE_MAX => {
                return too_many("alert rules in one scope", ALERT_RULES_PER_SCOPE_MAX as u64);
            }
            None if rules.values().map(|rules| rules.len()).sum::<usize>() >= ALERT_RULES_MAX => {
                return too_many("alert rules", ALERT_RULES_MAX as u64);
            }
            _ => {}
        }
        self.alerts_mut()
            .rules
            .insert(scope, in_scope.update(name, Arc::new(spec)));
        self.done()
    }

    fn remove_ended_silences(&mut self) {
        let at = self.at;
        retain(&mut self.alerts_mut().silences, |_, silence| {
            silence.ends_at > at
        });
    }

    fn set_alert(&mut self, key: AlertKey, alert: Alert) {
        // A user may have acknowledged the alert since the leader read the state.
        let stored = self.state.alerts.active.get(&key);
        let alert = Alert {
            acknowledged: stored.and_then(|row| row.alert.acknowledged.clone()),
            ..alert
        };
        let mut row = ActiveAlert {
            alert,
            announced: stored.and_then(|row| row.announced),
        };
        if let Some(old) = stored.filter(|old| old.announced.is_some()).cloned() {
            self.keep_resolution(&old.alert, &row.alert);
        }
        if self.state.alerts.needs_announcement(&row, self.at) {
            row.announced = Some((row.alert.state, row.alert.severity));
            self.announce_alert(row.alert.clone());
        }
        self.alerts_mut().active.insert(key, Arc::new(row));
    }

    fn end_alert(&mut self, key: &AlertKey) {
        let Some(row) = self
            .alerts_mut()
            .active
            .remove(key)
            .filter(|row| row.alert.state != AlertState::Pending)
        else {
            return;
        };
        let mut alert = Alert {
            state: AlertState::Resolved,
            ended_at: Some(self.at),
            ..row.alert.clone()
        };
        if self.state.had(Feature::DeploymentAlerts) {
            alert = crate::alert_text::ended(alert, self.at);
        }
        if row.announced.is_some() {
            self.announce_alert(alert.clone());
        }
        append_bounded(&mut self.alerts_mut().resolved, alert, RESOLVED_ALERTS_KEPT);
    }

    fn announce_alert(&mut self, alert: Alert) {
        let kind = match alert.state {
            AlertState::Firing => Some(EventKind::AlertFiring),
            AlertState::Resolved if alert.fired_at.is_some() => Some(EventKind::AlertResolved),
            _ => None,
        };
        if let Some(kind) = kind {
            let message = format!(
                "alert {} is {} ({}): {}",
                alert.rule,
                alert.state.as_str(),
                alert.severity,
                alert.summary
            );
            self.event(kind, &alert.subject, EventDetail::Text(message), None);
        }
        self.add_transition(alert);
    }

    fn add_transition(&mut self, alert: Alert) {
        let transition = AlertTransition { at: self.at, alert };
        append_bounded(
            &mut self.alerts_mut().transitions,
            transition,
            ALERT_TRANSITIONS_KEPT,
        );
    }
}

/// Appends an entry to a log that is numbered without gaps, and evicts the oldest entry over the limit.
fn append_bounded<T>(log: &mut OrdMap<u64, Arc<T>>, entry: T, kept: usize) {
    let number = log.get_max().map_or(1, |(last, _)| last + 1);
    log.insert(number, Arc::new(entry));
    log.remove(&number.saturating_sub(kept as u64));
}
