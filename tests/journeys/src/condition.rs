//! Decides from a service's replicas whether it truly works, whatever the cluster reports.

use crate::driver::View;
use crate::model::{App, Flaw};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Condition {
    Working,
    Failing,
    /// The service is absent, stopped, changing or only partly broken, so no promise applies.
    #[default]
    Unclear,
}

/// Returns the condition of a service's own replicas, whatever its dependencies do.
pub fn own_condition(view: &View, app: App) -> Condition {
    let seen = view.of(app);
    let sound = seen
        .replicas
        .iter()
        .filter(|program| program.is_sound())
        .count();
    if seen.stopped || seen.is_pending() || seen.replicas.is_empty() {
        Condition::Unclear
    } else if sound == seen.replicas.len() {
        Condition::Working
    } else if sound == 0 {
        Condition::Failing
    } else {
        Condition::Unclear
    }
}

/// Returns the condition of a service as its clients experience it.
pub fn condition(view: &View, app: App, outage: bool) -> Condition {
    let own = own_condition(view, app);
    if app != App::Web || own != Condition::Working {
        return own;
    }
    let api = view.of(App::Api);
    let is_intermittent = api
        .replicas
        .iter()
        .any(|program| program.flaw == Flaw::CrashesLater);
    match own_condition(view, App::Api) {
        _ if outage || api.stopped => Condition::Failing,
        _ if is_intermittent => Condition::Unclear,
        of_api => of_api,
    }
}
