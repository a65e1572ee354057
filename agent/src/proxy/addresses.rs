//! Assigns each service that this node's workloads may use a stable loopback address.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use optimus_common::{NodeId, WorkloadKey};
use optimus_proxy::control::{ServiceAddresses, free_subnet, service_address};
use serde::{Deserialize, Serialize};

/// The numbers of service addresses within the subnet.
const NUMBERS: RangeInclusive<u16> = 2..=u16::MAX - 1;

/// The node's subnet and the addresses assigned in it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Addresses {
    pub subnet: u8,
    numbers: BTreeMap<WorkloadKey, u16>,
}

impl Addresses {
    pub fn new(subnet: u8) -> Self {
        Addresses {
            subnet,
            numbers: BTreeMap::new(),
        }
    }

    /// Chooses a subnet that no other proxy on this host uses.
    pub fn in_free_subnet(node: NodeId) -> Self {
        Addresses::new(free_subnet(
            crc32fast::hash(node.to_string().as_bytes()) as usize
        ))
    }

    pub fn get(&self, service: &WorkloadKey) -> Option<Ipv4Addr> {
        self.numbers
            .get(service)
            .map(|number| service_address(self.subnet, *number))
    }

    /// Gives a service an address unless it has one, and returns whether it got a new one. Programs cache addresses, so
    /// that of a deleted service is reused only when no other is left.
    pub fn assign(&mut self, service: &WorkloadKey, exists: impl Fn(&WorkloadKey) -> bool) -> bool {
        if self.numbers.contains_key(service) {
            return false;
        }
        let number = NUMBERS.clone().nth(self.numbers.len()).or_else(|| {
            let deleted = self.numbers.keys().find(|key| !exists(key))?.clone();
            self.numbers.remove(&deleted)
        });
        self.numbers
            .extend(number.map(|number| (service.clone(), number)));
        number.is_some()
    }

    pub fn to_list(&self) -> ServiceAddresses {
        self.numbers
            .iter()
            .map(|(key, number)| (service_address(self.subnet, *number), key.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::fixtures::key;

    #[test]
    fn addresses_are_stable_and_reused_only_when_none_is_left() {
        let mut addresses = Addresses::new(70);
        let first = key("p/dev/db");
        assert!(addresses.assign(&first, |_| false) && !addresses.assign(&first, |_| false));
        assert_eq!(addresses.get(&first), Some(Ipv4Addr::new(127, 70, 0, 2)));
        for n in 1..NUMBERS.count() {
            assert!(addresses.assign(&key(&format!("p/dev/s{n}")), |_| false));
        }
        assert_eq!(addresses.get(&first), Some(Ipv4Addr::new(127, 70, 0, 2)));

        let late = key("p/dev/late");
        assert!(
            !addresses.assign(&late, |_| true),
            "the address of an existing service must not be reused"
        );
        assert!(addresses.assign(&late, |service| *service != first));
        assert_eq!(
            (addresses.get(&first), addresses.get(&late)),
            (None, Some(Ipv4Addr::new(127, 70, 0, 2)))
        );
    }
}
