//! Which framework settings a build receives below cluster version 10.

use std::collections::BTreeMap;

use optimus_common::WorkloadKey;

use crate::state::{State, is_unbuilt};

impl State {
    /// Returns whether a workload has had this value of a framework setting, but none of its builds has. Other settings
    /// could fail a build that works, so it gets the setting only when the value changes or the variable is marked.
    pub(crate) fn was_always_built_without(
        &self,
        key: &WorkloadKey,
        name: &str,
        value: &str,
    ) -> bool {
        let has = |values: &BTreeMap<String, String>| values.get(name).is_some_and(|v| v == value);
        let specs = || self.releases_of(key).map(|release| &release.spec);
        specs().any(|spec| !is_unbuilt(spec) && has(&spec.framework_settings()))
            && !specs().any(|spec| has(spec.compiled_values()))
    }
}
