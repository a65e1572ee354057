//! Starts one-off replicas.

use optimus_common::protocol::ONE_OFF_SLOT;

use super::*;

impl Applier<'_> {
    /// Changes nothing if the placement is no longer feasible. The proposer then plans again, and so learns the reason.
    pub(super) fn start_one_off(
        &mut self,
        placement: Placement,
        one_off: OneOff,
        by: &str,
        action: &str,
    ) -> ApplyResult {
        let Placement {
            alloc,
            key,
            index: _,
            release,
            node,
            ports,
        } = placement;
        let is_feasible =
            crate::one_offs::admit(self.state, &key, release, &one_off).is_ok_and(|spec| {
                scheduler::fits(self.state, node, &key, &spec, Some(&ports), self.at).is_ok()
            });
        if !is_feasible || self.state.allocs.contains_key(&alloc) {
            return self.unchanged();
        }
        if one_off.volumes != OneOffVolumes::None {
            self.create_missing_volumes(&key, release, node);
        }
        self.state.insert_alloc(Alloc {
            id: alloc,
            key,
            index: ONE_OFF_SLOT,
            release,
            node,
            ports,
            devices: vec![],
            run: true,
            stop_reason: None,
            created_at: self.at,
            status: None,
            migrate: false,
            draining_since: None,
            unrouted_at: None,
            one_off: Some(Box::new(one_off)),
        });
        self.record_attach(alloc, by, action)
    }
}
