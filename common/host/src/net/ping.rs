//! Makes `ping` fail in an isolated network, where every address is local and would otherwise reply.
//!
//! Routing rules refuse ICMP to the outside. Loopback addresses, which include service names, still reply.
//!
//! The network must have no other interface, so builds do without them. Once a namespace has rules, the kernel searches the
//! local table on its own, and its default route hides the route to a bridge.

use std::io;

use super::namespace::{OWN_ADDRESS, netlink_request};

// The constants of linux/fib_rules.h, which the libc crate lacks.
const FRA_DST: u16 = 1;
const FRA_PRIORITY: u16 = 6;
const FRA_IP_PROTO: u16 = 22;
const FRA_DPORT_RANGE: u16 = 24;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_UNREACHABLE: u8 = 7;

/// The kernel matches an ICMP error's type and code as a destination port. This range is "destination unreachable".
const UNREACHABLE_ERRORS: [u16; 2] = [0x0300, 0x03ff];

/// A routing rule that looks up the local table, unless its action differs.
struct Rule<'a> {
    priority: u32,
    action: u8,
    prefix_length: u8,
    selectors: &'a [(u16, &'a [u8])],
}

impl Rule<'_> {
    fn send(&self, kind: u16, flags: i32) -> io::Result<()> {
        let table = if self.action == FR_ACT_TO_TBL {
            libc::RT_TABLE_LOCAL
        } else {
            0
        };
        // This is `struct fib_rule_hdr`.
        let mut body = vec![
            libc::AF_INET as u8,
            self.prefix_length,
            0,
            0,
            table,
            0,
            0,
            self.action,
            0,
            0,
            0,
            0,
        ];
        let priority = self.priority.to_ne_bytes();
        for (name, value) in self
            .selectors
            .iter()
            .chain([&(FRA_PRIORITY, &priority[..])])
        {
            body.extend((4 + value.len() as u16).to_ne_bytes());
            body.extend(name.to_ne_bytes());
            body.extend(*value);
            body.resize(body.len().next_multiple_of(4), 0);
        }
        netlink_request(kind, flags, &body)
    }
}

/// Adds the rules to the calling thread's namespace. It can be repeated.
pub(super) fn refuse_outside() -> io::Result<()> {
    let icmp = (FRA_IP_PROTO, &[libc::IPPROTO_ICMP as u8][..]);
    let errors = UNREACHABLE_ERRORS.map(u16::to_ne_bytes).concat();
    let local = Rule {
        priority: 0,
        action: FR_ACT_TO_TBL,
        prefix_length: 0,
        selectors: &[],
    };
    let rules = [
        Rule {
            priority: 1,
            prefix_length: 8,
            selectors: &[(FRA_DST, &[127, 0, 0, 0])],
            ..local
        },
        Rule {
            priority: 2,
            prefix_length: 32,
            selectors: &[(FRA_DST, &OWN_ADDRESS.octets())],
            ..local
        },
        // Without these errors, UDP to the outside would time out instead of failing at once.
        Rule {
            priority: 3,
            selectors: &[icmp, (FRA_DPORT_RANGE, &errors)],
            ..local
        },
        Rule {
            priority: 4,
            action: FR_ACT_UNREACHABLE,
            selectors: &[icmp],
            ..local
        },
        Rule {
            priority: 5,
            ..local
        },
    ];
    for rule in rules {
        match rule.send(libc::RTM_NEWRULE, libc::NLM_F_CREATE | libc::NLM_F_EXCL) {
            // The priority 0 matches any rule, so a repeated removal would delete the wrong one.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            result => result?,
        }
    }
    // The kernel's own first rule would take every packet.
    local.send(libc::RTM_DELRULE, 0)
}
